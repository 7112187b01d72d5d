package pki

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
)

// Founder makes the directory of a cluster's first machine, or of a server on Postgres.
type Founder struct {
	Dir  string
	Self Self
	// CA is the CA of the clients. If it is nil, a new one is made.
	CA *trust.Signer
	// Existing is the record of the store in Postgres, if it has one.
	Existing *trust.Record
	// ReplaceCA allows a new CA to take the place of all machines and CAs of Existing, if CA is nil.
	ReplaceCA bool
	// Excerpts are those in the backups that the server comes from, or continues.
	Excerpts []*trust.Excerpt
	// HasStore is set if the server gets a store that exists: a copy, a backup, or one in Postgres. It may then begin no empty one.
	HasStore bool
	Machine  machine.Machine
}

// Check returns the error that Found would meet, apart from those of the disk. It changes nothing.
func (f Founder) Check(ctx context.Context) error {
	if d, err := f.resume(); d != nil || err != nil {
		return err
	}
	id, err := newIdentity(f.Machine)
	if err == nil {
		_, err = f.record(ctx, id)
	}
	return err
}

// Found writes the directory. It may be repeated.
func (f Founder) Found(ctx context.Context) error {
	d, err := f.resume()
	if err != nil {
		return err
	}
	if d != nil {
		return d.complete()
	}
	id, err := keepIdentity(f.Dir, f.Machine)
	if err != nil {
		return err
	}
	r, err := f.record(ctx, id)
	if err != nil {
		return err
	}
	if err := f.judge(r); err != nil {
		return err
	}
	if !f.HasStore && f.Existing == nil {
		if err := AllowBeginning(f.Dir); err != nil {
			return err
		}
	}
	return (&writer{identity: id, dir: f.Dir}).writeAll(r)
}

// resume returns the directory if an earlier run has written its record.
func (f Founder) resume() (*Dir, error) {
	d, err := openFor(f.Dir, f.Self, f.Machine)
	if d != nil && f.CA != nil && d.record.CAs[f.CA.ID()].Cert == nil {
		return nil, fmt.Errorf("%s has another CA than the one that was given", f.Dir)
	}
	return d, err
}

// openFor returns nil and no error for a directory that is not set up.
func openFor(dir string, self Self, m machine.Machine) (*Dir, error) {
	switch d, err := Open(dir, m); {
	case errors.Is(err, ErrNotSetUp):
		return nil, nil
	case err != nil:
		return nil, err
	case d.Evicted():
		return nil, fmt.Errorf("%s: %w", dir, ErrEvicted)
	case d.Self() != self:
		return nil, fmt.Errorf("%s was set up for the machine %s at %s: give the same name and address", dir, d.Self().Name, d.Self().ClientURL)
	default:
		return d, nil
	}
}

// complete writes the files that an interrupted run has left out. It leaves a whole directory to its server, which may be running.
func (d *Dir) complete() error {
	if exists(d.Path(config.PKISignerFile)) {
		return nil
	}
	return (&writer{identity: d.identity, dir: d.path}).writeDerived(d.record)
}

func (f Founder) record(ctx context.Context, id *identity) (_ *trust.Record, err error) {
	ca := f.CA
	switch {
	case f.Existing != nil:
		return f.addToExisting(ctx, id)
	case ca == nil:
		if ca, err = trust.NewSigner(); err != nil {
			return nil, err
		}
	}
	return trust.New(id.entry(f.Self), ca)
}

const copyIt = "Copy " + config.PKISignerFile + " from one of its servers, and give that file as --ca"

func (f Founder) addToExisting(ctx context.Context, id *identity) (*trust.Record, error) {
	r := f.Existing.Clone()
	clear(r.Invitations)
	const ifLost = ". If all its machines are lost, and no copy of that file is left, leave --ca out"
	switch old, replaces := r.Named(f.Self.Name); {
	case f.CA == nil && f.ReplaceCA:
		return r, f.replaceAll(ctx, r, id)
	case f.CA == nil:
		return nil, errors.New("the store in this database has a CA already. " + copyIt)
	case r.CAs[f.CA.ID()].Cert == nil:
		return nil, errors.New("the store in this database has another CA than the one that was given. " + copyIt + ifLost)
	case f.CA.ID() != r.NewestCA():
		return nil, errors.New("the store's CA was rotated since the given copy was made. " + copyIt + ifLost)
	case replaces && id.answers(ctx, old):
		return nil, fmt.Errorf("the server %s still runs at %s. Choose another name with --name", old.Name, old.ForMachines())
	}
	if err := r.Add(id.entry(f.Self)); err != nil {
		return nil, err
	}
	return r, r.Share(f.CA)
}

func (f Founder) replaceAll(ctx context.Context, r *trust.Record, id *identity) error {
	for _, m := range r.List() {
		if id.answers(ctx, m) {
			return fmt.Errorf("the store in this database has a CA already, and its server %s runs at %s. %s", m.Name, m.ForMachines(), copyIt)
		}
	}
	ca, err := trust.NewSigner()
	if err != nil {
		return err
	}
	return r.ReplaceAll(id.entry(f.Self), ca)
}

// Standing is what a machine is to a cluster.
type Standing int

// A machine is a Stranger unless its record or a member knows better.
const (
	Stranger Standing = iota
	Member
	Evicted
)

// StandingIn returns what this machine is to the cluster of a token. It asks the token's members, because its own record may be old.
// It changes nothing, and does not send the token's secret.
func (d *Dir) StandingIn(ctx context.Context, token trust.Token) (standing Standing) {
	ask := request{Exchange: &exchangeRequest{Fingerprint: trust.Fingerprint([]byte(d.record.Encode()))}}
	for _, to := range token.Members {
		_, listed := d.record.Machines[to.KeyID]
		switch _, err := d.call(ctx, to, ask); {
		case errors.Is(err, ErrEvicted):
			return Evicted
		case err == nil, listed:
			standing = Member
		}
	}
	return standing
}

// ServerRuns reports whether a server with this machine's key answers at the machine's address.
func (d *Dir) ServerRuns(ctx context.Context) bool { return d.answers(ctx, d.record.Machines[d.keyID]) }

// Others returns the names of the other active machines.
func (d *Dir) Others() (names []string) {
	for _, m := range d.record.Staying() {
		if m.ID() != d.keyID {
			names = append(names, m.Name)
		}
	}
	return names
}

// Replaces reports whether this machine has taken the place of one with its name.
func (d *Dir) Replaces() bool {
	own := d.record.Machines[d.keyID]
	return own.Place != own.Number
}

// Silent returns the other active machines that do not prove their keys at their addresses. It sends no request, so it also works for
// a machine of which the others have not heard yet.
func (d *Dir) Silent(ctx context.Context) []Answer {
	others := slices.DeleteFunc(d.record.Staying(), func(m trust.Machine) bool { return m.ID() == d.keyID })
	answers := make([]Answer, len(others))
	var asking sync.WaitGroup
	for i, m := range others {
		asking.Go(func() {
			conn, err := d.connect(ctx, contactOf(m))
			if answers[i] = (Answer{Machine: m, Err: err}); err == nil {
				conn.Close()
			}
		})
	}
	asking.Wait()
	return slices.DeleteFunc(answers, func(a Answer) bool { return a.Err == nil })
}

// Newcomer makes the directory of a machine that was invited. Each of its methods may be repeated.
type Newcomer struct {
	Dir     string
	Self    Self
	Token   trust.Token
	Machine machine.Machine
	// OnlyLost makes Claim and Enroll refuse to replace a machine, unless Outlook.Lost is set.
	OnlyLost bool

	probePorts bool
}

// Check asks whether the machine could join. It changes nothing, and does not use the token up.
func (n Newcomer) Check(ctx context.Context) (Outlook, error) {
	resp, err := n.check(ctx)
	if err != nil {
		return Outlook{}, err
	}
	return *resp.Outlook, nil
}

// ProbePorts asks a member to connect to this machine's ports, on which the caller listens. It returns the member's view.
func (n Newcomer) ProbePorts(ctx context.Context) (view []byte, _ error) {
	n.probePorts = true
	resp, err := n.check(ctx)
	if err != nil {
		return nil, err
	}
	if resp.Description == nil {
		return nil, release.TooOld("the member that has invited this machine")
	}
	return resp.Description.View, nil
}

func (n Newcomer) check(ctx context.Context) (*response, error) {
	if _, err := openFor(n.Dir, n.Self, n.Machine); err != nil {
		return nil, err
	}
	id, err := readIdentity(n.Dir, n.Machine)
	if err != nil {
		if id, err = newIdentity(n.Machine); err != nil {
			return nil, err
		}
	}
	return n.ask(ctx, id, stepCheck)
}

// Claim binds the token to this machine, and returns the member's settings. It writes only the machine's keys.
func (n Newcomer) Claim(ctx context.Context) (settings []byte, _ Outlook, _ error) {
	if _, err := openFor(n.Dir, n.Self, n.Machine); err != nil {
		return nil, Outlook{}, err
	}
	id, err := keepIdentity(n.Dir, n.Machine)
	if err != nil {
		return nil, Outlook{}, err
	}
	resp, err := n.ask(ctx, id, stepClaim)
	if err != nil {
		return nil, Outlook{}, err
	}
	return resp.Settings, *resp.Outlook, nil
}

// Enroll enters the machine in the cluster's record, and completes the directory.
func (n Newcomer) Enroll(ctx context.Context) (Outlook, error) {
	d, err := openFor(n.Dir, n.Self, n.Machine)
	if err != nil {
		return Outlook{}, err
	}
	id, err := keepIdentity(n.Dir, n.Machine)
	if err != nil {
		return Outlook{}, err
	}
	resp, err := n.ask(ctx, id, stepEnroll)
	if err != nil {
		return Outlook{}, err
	}
	if d != nil {
		return *resp.Outlook, d.complete()
	}
	r, err := trust.Decode(resp.Record)
	if err != nil || r == nil || !r.Trusts(id.keyID) {
		return Outlook{}, errors.Join(errors.New("the member has sent no record with this machine"), err)
	}
	id.cert = r.Machines[id.keyID].Cert
	return *resp.Outlook, (&writer{identity: id, dir: n.Dir}).writeAll(r)
}

// joinPatience is how long a newcomer waits for members that answer, but have no leader or are starting.
const joinPatience = 10 * time.Second

// ask tries the token's members in turn. Each step may be repeated, so a lost response is no reason to stop.
func (n Newcomer) ask(ctx context.Context, id *identity, step string) (*response, error) {
	r := request{Join: &joinRequest{Step: step, Secret: n.Token.Secret[:], Machine: id.entry(n.Self), OnlyLost: n.OnlyLost, ProbePorts: n.probePorts}}
	for began := time.Now(); ; {
		var failures []error
		for _, to := range n.Token.Members {
			switch resp, err := id.call(ctx, to, r); {
			case err == nil && resp.Outlook != nil:
				return resp, nil
			case err == nil:
				failures = append(failures, fmt.Errorf("%s: %w", to.Address, errNoAnswer))
			case isUnavailable(err), errors.Is(err, errNoAnswer):
				failures = append(failures, err)
			default:
				return nil, err
			}
		}
		if !slices.ContainsFunc(failures, mayPass) || time.Since(began) > joinPatience || !wait.Sleep(ctx, retryPause) {
			return nil, fmt.Errorf("no member that the token names could take the request:\n%w\n%s", errors.Join(failures...), adviceFor(failures))
		}
	}
}

// mayPass reports whether the right server has been reached, and could not help at the moment.
func mayPass(err error) bool { return errors.As(err, new(busy)) || errors.Is(err, errNoAnswer) }

func adviceFor(failures []error) string {
	switch all := errors.Join(failures...); {
	case slices.ContainsFunc(failures, mayPass):
		return "Run keelson status on a member, and try again when the cluster has a leader"
	case errors.Is(all, errOtherKey), errors.Is(all, errNotKeeper):
		return "The token is of another cluster, or that machine has been replaced. Run keelson member invite on a member for a new one"
	}
	return "Check that those servers run, and that the firewall lets this machine reach their ports"
}

// CheckCA returns an error if the operator's CA is retired, or cannot sign for this machine. The warnings say which clients will not
// connect. It changes nothing.
func (f Founder) CheckCA(ctx context.Context) (warnings []string, _ error) {
	if d, err := f.resume(); d != nil || err != nil {
		return nil, err
	}
	id, err := newIdentity(f.Machine)
	if err != nil {
		return nil, err
	}
	r, err := f.record(ctx, id)
	if err != nil {
		return nil, err
	}
	if err := f.judge(r); err != nil {
		return nil, err
	}
	warnings = f.CA.Doubts()
	if omitted := r.ServerNames(f.CA, f.Self.Name, []string{f.Self.ClientHost()}).Omitted; len(omitted) > 0 {
		warnings = append(warnings, "the CA's name constraints forbid "+strings.Join(omitted, ", ")+", so the server's certificate leaves that out. "+
			"Clients on this machine can use "+f.Self.ClientURL)
	}
	if newer := r.MissingCA(f.Excerpts); newer != nil {
		warnings = append(warnings, fmt.Sprintf("the backup shows an unfinished rotation to the CA %s. Clients that have a certificate of that CA will be refused. "+
			"If you have a copy of its %s, give that instead", trust.DescribeCA(newer), config.PKISignerFile))
	} else if r.LacksOlderCA(f.Excerpts) {
		warnings = append(warnings, "the backup shows that the rotation to this CA was not finished. Clients that still have a certificate of the old CA "+
			"need a new one from keelson cert issue")
	}
	return warnings, nil
}

// judge applies the excerpts to the first record, and checks the given CA.
func (f Founder) judge(r *trust.Record) error {
	if f.CA == nil {
		return nil
	}
	if err := f.heed(r); err != nil {
		return err
	}
	if err := f.CA.Check(f.Machine.Now()); err != nil {
		return fmt.Errorf("%w. Give another CA as --ca, or leave that flag out", err)
	}
	return r.CheckAddress(f.CA, f.Self.Address)
}

// heed returns an error if the excerpts retire the given CA.
func (f Founder) heed(r *trust.Record) error {
	if r.Heed(f.Excerpts); !r.Stranded() {
		return nil
	}
	text := "the given CA " + trust.DescribeCA(f.CA.Cert) + " was retired with keelson cert rotate-ca"
	if needed := r.MissingCA(f.Excerpts); needed != nil {
		text += ". The backup needs the CA " + trust.DescribeCA(needed)
	}
	if f.Existing != nil {
		text += ". The database is older than that rotation, so restore the backup under another --datastore-name"
	}
	return fmt.Errorf("%s. Give the copy of %s from after the rotation as --ca: openssl x509 -noout -subject -in FILE shows the name. "+
		"Without such a copy, leave --ca out, give the backup as --from, and issue new certificates", text, config.PKISignerFile)
}
