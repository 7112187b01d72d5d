package pki

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// Protocol is the name by which a TLS client asks for these calls.
const Protocol = "keelson-pki/1"

const (
	// connectTimeout limits a connection and its handshake. callTimeout limits a whole call, which may wait for an election.
	connectTimeout, callTimeout = 3 * time.Second, 20 * time.Second
	// maxMessage limits a message between machines, and maxStrangerMessage the request of a newcomer.
	maxMessage, maxStrangerMessage = 16 << 20, 128 << 10
)

// request has exactly one field. A request with an Introduction is followed by another.
type request struct {
	Introduction []trust.Voucher `json:"introduction,omitempty"`

	Join     *joinRequest     `json:"join,omitempty"`
	Exchange *exchangeRequest `json:"exchange,omitempty"`
	Read     bool             `json:"read,omitempty"`
	Swap     *swapRequest     `json:"swap,omitempty"`
	Describe *Question        `json:"describe,omitempty"`
}

// The steps of a join.
const (
	stepCheck  = "check"
	stepClaim  = "claim"
	stepEnroll = "enroll"
)

type joinRequest struct {
	Step   string `json:"step"`
	Secret []byte `json:"secret"`
	// Machine must have the certificate of the connection.
	Machine trust.Machine `json:"machine"`
	// OnlyLost is Newcomer.OnlyLost.
	OnlyLost bool `json:"only_lost,omitempty"`
	// ProbePorts asks the member to try the newcomer's ports, so that a firewall shows before the token is used up.
	ProbePorts bool `json:"knock,omitempty"`
}

// exchangeRequest has the caller's record, or only its fingerprint. The response has the server's record if that differs.
type exchangeRequest struct {
	Record      string `json:"record,omitempty"`
	Fingerprint string `json:"fingerprint,omitempty"`
	Report      bool   `json:"report,omitempty"`
}

type swapRequest struct {
	Old string `json:"old"`
	New string `json:"new"`
}

type response struct {
	Error string `json:"error,omitempty"`
	// Unavailable is set if the server has done nothing, and another one may do better. Evicted is set if the caller was evicted.
	Unavailable bool `json:"unavailable,omitempty"`
	Evicted     bool `json:"evicted,omitempty"`

	// Record is the server's copy, and Logged the log's.
	Record  string `json:"record,omitempty"`
	Logged  string `json:"logged,omitempty"`
	Swapped bool   `json:"swapped,omitempty"`

	Report   *Report  `json:"report,omitempty"`
	Outlook  *Outlook `json:"outlook,omitempty"`
	Settings []byte   `json:"settings,omitempty"`

	Description *Description `json:"description,omitempty"`
}

// unavailable marks the error of a call that has had no effect, and may succeed later or elsewhere.
type unavailable struct{ error }

func (u unavailable) Unwrap() error { return u.error }

// busy marks an unavailable server that has answered.
type busy struct{ error }

func isUnavailable(err error) bool { return errors.As(err, new(unavailable)) }

// ErrEvicted means that this machine was removed for good.
var ErrEvicted = errors.New("this machine was evicted from its cluster")

var (
	errOtherKey  = errors.New("the server there has another key than the one that was expected, so nothing was sent to it")
	errNoAnswer  = errors.New("the connection was closed without a response")
	errNotKeeper = errors.New("the server there was not set up by keelson init or keelson join, so nothing was sent to it")
)

// call makes one call. It sends the request only to a server that has proved the contact's key, because the request may have the secret of
// a token.
func (id *identity) call(ctx context.Context, to trust.Contact, requests ...request) (*response, error) {
	conn, err := id.connect(ctx, to)
	if err != nil {
		return nil, unavailable{fmt.Errorf("%s: %w", to.Address, err)}
	}
	return converse(ctx, conn, to.Address, requests...)
}

// converse sends the requests, reads the response, and closes the connection.
func converse(ctx context.Context, conn *tls.Conn, address string, requests ...request) (*response, error) {
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	resp := new(response)
	var err error
	for _, r := range requests {
		err = errors.Join(err, json.NewEncoder(conn).Encode(r))
	}
	if err == nil {
		err = json.NewDecoder(io.LimitReader(conn, maxMessage)).Decode(resp)
	}
	switch refusal := errors.New(human.Escape(resp.Error)); {
	case err != nil:
		return nil, fmt.Errorf("%s: %w", address, errNoAnswer)
	case resp.Evicted:
		return nil, ErrEvicted
	case resp.Unavailable:
		return nil, unavailable{busy{fmt.Errorf("%s: %w", address, refusal)}}
	case resp.Error != "":
		return nil, refusal
	}
	return resp, nil
}

func (id *identity) connect(ctx context.Context, to trust.Contact) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	raw, err := id.system.Net().Dial(ctx, new(net.Dialer), "tcp", to.Address)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{Protocol},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return id.pair(), nil },
		// The key's fingerprint takes the place of a CA and a name. The handshake still proves that the server has that key.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			if trust.KeyID(state.PeerCertificates[0]) != to.KeyID {
				return errOtherKey
			}
			return nil
		},
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		if remote, ok := errors.AsType[*net.OpError](err); ok && remote.Op == "remote error" || errors.As(err, new(tls.RecordHeaderError)) {
			return nil, fmt.Errorf("%w (%w)", errNotKeeper, err)
		}
		return nil, err
	}
	return conn, nil
}

func contactOf(m trust.Machine) trust.Contact {
	return trust.Contact{Address: m.ForMachines(), KeyID: m.ID()}
}

// ledger is the log's copy of the record, as a server or a command reaches it.
type ledger interface {
	// read returns the log's current text, and the record with all that the server knows besides.
	read(context.Context) (logged string, _ *trust.Record, _ error)
	// swap replaces the log's text, unless that has changed.
	swap(ctx context.Context, old, next string) (bool, error)
}

// change edits the log's record by compare-and-swap. So all changes have one order, and two newcomers cannot use one invitation. It calls
// edit again after a conflict, and returns the record that the log then has.
func change(ctx context.Context, l ledger, edit func(*trust.Record) error) (*trust.Record, error) {
	for {
		logged, r, err := l.read(ctx)
		if err != nil {
			return nil, err
		}
		if err := edit(r); err != nil {
			return nil, err
		}
		next := r.Encode()
		if next == logged {
			return r, nil
		}
		if swapped, err := l.swap(ctx, logged, next); err != nil || swapped {
			return r, err
		}
	}
}

// A machine describes itself to the others by one call. Package picture gives the bytes their meaning.

// Question asks a machine to describe itself.
type Question struct {
	// ProveMS also asks for the overview with the promises, and is the time for their evidence.
	ProveMS int64 `json:"prove_ms,omitempty"`
	// Newcomer asks instead how the server reaches a machine that wants to join. Only the keeper sets it, after it has checked the token.
	Newcomer *trust.Machine `json:"-"`
}

// Description is a machine's answer.
type Description struct {
	View     []byte `json:"view,omitempty"`
	Overview []byte `json:"overview,omitempty"`
	// Runs is set if the machine has proved its key.
	Runs bool `json:"-"`
}

// ErrForeignServer means that a program without the machine's key has answered at the machine's address.
var ErrForeignServer = errors.New("another program responds at that address")

// Describe asks a machine about itself.
func (id *identity) Describe(ctx context.Context, m trust.Machine, q Question) (Description, error) {
	conn, err := id.connect(ctx, contactOf(m))
	if errors.Is(err, errOtherKey) || errors.Is(err, errNotKeeper) {
		return Description{}, ErrForeignServer
	}
	if err != nil {
		return Description{}, err
	}
	d := Description{Runs: true}
	resp, err := converse(ctx, conn, m.ForMachines(), request{Describe: &q})
	if err == nil && resp.Description != nil {
		d.View, d.Overview = resp.Description.View, resp.Description.Overview
	}
	return d, err
}

// System returns the network and the clock that the directory was opened with.
func (d *Dir) System() machine.Machine { return d.system }

// Machines returns the machines of the directory's record.
func (d *Dir) Machines() []trust.Machine { return d.record.List() }

// Others returns the machines that the server knows, without its own.
func (k *Keeper) Others() (all []trust.Machine) {
	for _, m := range k.known.Load().List() {
		if m.ID() != k.keyID {
			all = append(all, m)
		}
	}
	return all
}

// Arrival is a machine's call.
type Arrival struct {
	At time.Time
	// From is an IP address.
	From string
}

// arrivals has the last Arrival of each machine, by its KeyID. It is safe for concurrent use.
type arrivals struct{ last sync.Map }

func (a *arrivals) note(caller string, from net.Addr) {
	ip, _, _ := net.SplitHostPort(from.String())
	a.last.Store(caller, Arrival{time.Now(), ip})
}

// LastCall returns the last exchange that a machine has begun, or the zero value. A machine without a leader calls every two seconds.
func (k *Keeper) LastCall(m trust.Machine) Arrival {
	stored, _ := k.arrivals.last.Load(m.ID())
	last, _ := stored.(Arrival)
	return last
}

// Admin makes the calls of the commands. It writes nothing into its directory.
type Admin struct {
	*Dir
	// through is the machine that has answered the last read.
	through trust.Contact
}

// adminPatience is how long a command waits for machines that answer, but have no leader or are starting.
const adminPatience = 5 * time.Second

// KeyID returns the ID of this machine.
func (a *Admin) KeyID() string { return a.keyID }

// Record returns the newest record that the Admin has seen. The caller must not change it.
func (a *Admin) Record() *trust.Record { return a.record }

// Signer returns the newest CA of a record, with its key.
func (a *Admin) Signer(r *trust.Record) (*trust.Signer, error) { return r.Unseal(a.keyID, a.seal) }

// Read returns the log's record. The caller may change it.
func (a *Admin) Read(ctx context.Context) (*trust.Record, error) {
	_, r, err := a.read(ctx)
	return r, err
}

// Change edits the log's record. It calls edit again if another change came first.
func (a *Admin) Change(ctx context.Context, edit func(*trust.Record) error) error {
	r, err := change(ctx, a, edit)
	if err != nil {
		return err
	}
	return a.remember(r)
}

func (a *Admin) remember(r *trust.Record) error {
	merged, err := a.record.Merge(r)
	if err == nil {
		a.record = merged
	}
	return err
}

// read implements ledger. It asks this machine's own server first.
func (a *Admin) read(ctx context.Context) (string, *trust.Record, error) {
	if a.Evicted() {
		return "", nil, ErrEvicted
	}
	all := slices.DeleteFunc(a.record.List(), func(m trust.Machine) bool { return m.ID() == a.keyID })
	all = slices.Insert(all, 0, a.record.Machines[a.keyID])
	for began := time.Now(); ; {
		var failures []error
		for _, m := range all {
			resp, err := a.call(ctx, contactOf(m), request{Read: true})
			if isUnavailable(err) || errors.Is(err, errNoAnswer) {
				failures = append(failures, fmt.Errorf("  %s at %w", m.Name, err))
				continue
			}
			if err != nil {
				return "", nil, err
			}
			r, err := trust.Decode(resp.Record + "\n")
			if err != nil {
				return "", nil, err
			}
			a.through = contactOf(m)
			return resp.Logged, r, a.remember(r)
		}
		if !slices.ContainsFunc(failures, mayPass) || time.Since(began) > adminPatience || !wait.Sleep(ctx, retryPause) {
			return "", nil, fmt.Errorf("the command needs a running server that has a leader. Start the servers, or see keelson status:\n%w", errors.Join(failures...))
		}
	}
}

// swap implements ledger.
func (a *Admin) swap(ctx context.Context, old, next string) (bool, error) {
	resp, err := a.call(ctx, a.through, request{Swap: &swapRequest{Old: old, New: next}})
	switch {
	case isUnavailable(err):
		return false, nil // the next read finds another server
	case errors.Is(err, errNoAnswer):
		return false, fmt.Errorf("%w. The change may have taken effect: see keelson cert list", err)
	case err != nil:
		return false, err
	}
	return resp.Swapped, nil
}

// Answer is what one machine has said.
type Answer struct {
	trust.Machine
	Report
	// Err is set if the machine has not answered.
	Err error
}

// Survey gives the record to all listed machines, and returns their answers. A machine that answers without a Failure uses that record.
func (a *Admin) Survey(ctx context.Context) []Answer {
	all, text := a.record.List(), a.record.Encode()
	answers := make([]Answer, len(all))
	var asking sync.WaitGroup
	for i, m := range all {
		asking.Go(func() {
			resp, err := a.call(ctx, contactOf(m), request{Exchange: &exchangeRequest{Record: text, Report: true}})
			if answers[i] = (Answer{Machine: m, Err: err}); err == nil && resp.Report != nil {
				answers[i].Report = *resp.Report
			}
		})
	}
	asking.Wait()
	return answers
}
