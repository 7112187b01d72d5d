package selfcheck

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file shows that a member could connect to the others again. Open connections hide a changed certificate, firewall or DNS record.
//
// A probe uses the TLS files on the disk, unless the server has refused those. A refusal breaks the promise Restart by itself.
// A member that is down is no fault here: member_away reports it.

// answerTimeout limits the call that tells a member that is down from one that takes no new connections.
const answerTimeout = 500 * time.Millisecond

// errWrongSource stands for a connection that is closed right after the TLS handshake. A member sends no alert for that check.
var errWrongSource = errors.New("it probably lacks the address that this member connects from")

// peerProof has the state of that proof, for one promise.
type peerProof struct {
	cluster *cluster.Cluster
	name    string // of this member
	tls     front.PeerTLS
	promise condition.Promise
	// pinned is set if the members know each other by their keys, as after keelson init.
	pinned bool
	// accepted is the last configuration that another member has accepted.
	accepted *tls.Config
}

func (s Server) provePeerURLs(c *cluster.Cluster, promise condition.Promise) condition.Proof {
	flags := s.Front.Network.Flags
	p := &peerProof{cluster: c, name: flags.Name, tls: s.PeerTLS, promise: promise, pinned: flags.PKIDir != ""}
	return sparingly(p.prove, func() string {
		contacts, _ := c.Contacts()
		if slices.ContainsFunc(contacts, func(to cluster.Contact) bool { return !to.Connected && usesTLS(to) }) {
			return time.Now().String() // the member may come back with a bad certificate
		}
		return fmt.Sprintf("%v %p", contacts, p.tls.Client.Config())
	})
}

func usesTLS(to cluster.Contact) bool {
	return strings.HasPrefix(to.URL, "https:") || strings.HasPrefix(to.URL, "unixs:")
}

func (p *peerProof) prove(ctx context.Context) condition.Evidence {
	config := p.tls.Client.Config()
	contacts, dialing := p.cluster.Contacts()
	contacts = slices.DeleteFunc(contacts, func(to cluster.Contact) bool { return !to.Connected && !usesTLS(to) })
	probe := func(ctx context.Context, to cluster.Contact) error { return probePeer(ctx, dialing, to) }
	errs := probeRound[cluster.Contact]{dialing.Machine, probeTimeout, probe}.run(ctx, contacts)
	var faults []condition.Condition
	var doubts []condition.Evidence
	for i, to := range contacts {
		if errs[i] == nil {
			p.accepted = config
		} else if late(errs[i]) {
			if to.Connected && p.stillAnswers(ctx, to) {
				doubts = append(doubts, lateProbe(to.Name+" at "+withoutSecrets(to.URL), errs[i]))
			}
		} else if c, ok := p.fault(ctx, to, errs[i]); ok && c.Causes != nil {
			faults = slices.Insert(faults, 0, c)
		} else if ok {
			faults = append(faults, c)
		}
	}
	untested := p.accepted != config && !p.tls.Files.SelfSigns() && slices.ContainsFunc(contacts, usesTLS)
	switch {
	case outOfTime(ctx):
		return probesCutShort
	case len(faults) == 0 && untested && p.promise == condition.Restart:
		return condition.Evidence{State: condition.NotKnown, Text: "no other member is up to test the peer certificate"}
	}
	return condition.Weigh(append(doubts, condition.KeptUnless(faults...))...) // keeps the first of each name
}

func probePeer(ctx context.Context, dialing peer.Dialing, to cluster.Contact) error {
	conn, err := dialing.Connect(ctx, to.URL)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err = greet(ctx, conn); hungUp(err) && usesTLS(to) {
		return errors.Join(errWrongSource, err)
	}
	return err
}

// fault returns the condition for a failed probe, or false if the member is just down.
func (p *peerProof) fault(ctx context.Context, to cluster.Contact, err error) (condition.Condition, bool) {
	// A stranger's certificate says nothing about the member. Go checks the name before the CA.
	stranger := p.pinned && (errors.As(err, new(x509.HostnameError)) || errors.As(err, new(x509.UnknownAuthorityError)))
	if c, ok := p.certificateFault(to, err); ok && !stranger {
		if !to.Connected {
			c.Causes = []condition.Name{condition.MemberAway, condition.NoLeader, condition.AwaitsPartner}
		}
		return c, true
	}
	target := to.Name + " at " + withoutSecrets(to.URL)
	if alertIn(err) != "" {
		const note = "all members need a TLS version and a cipher suite in common"
		return urlUnusable(target, err, remedy.Do(
			remedy.Correct("--tls-min-version, --tls-max-version or --cipher-suites").Noting(note), remedy.Restart())), true
	}
	return urlUnusable(target, err, p.reach(to, err)), to.Connected && p.stillAnswers(ctx, to)
}

func (p *peerProof) stillAnswers(ctx context.Context, to cluster.Contact) bool {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	return p.cluster.StillAnswers(ctx, to.ID)
}

// reach returns the plan for a member that answers on an open connection, but takes no new one. It runs, so it listens.
func (p *peerProof) reach(to cluster.Contact, err error) remedy.Plan {
	const note = "until then the members stay connected only as long as neither restarts"
	address := withoutSecrets(to.URL)
	if u, err := url.Parse(to.URL); err == nil && u.Host != "" {
		address = u.Host
	}
	relisten := []remedy.Step{remedy.Set("listen-peer-urls", "URL").On(to.Name).Noting("it must cover " + address), remedy.Restart().On(to.Name)}
	switch lookup := failedLookup(err); {
	case lookup != nil:
		return remedy.Do(remedy.Resolve(lookup.Name, "the address of "+to.Name).Noting(note))
	case keptOut(err):
		return remedy.If(to.Name+" listens at that address", remedy.Open(address, p.name).On(to.Name).Noting(note)).OrIf("its peer URL has changed", relisten...)
	case errors.Is(err, syscall.ENETUNREACH):
		return remedy.Do(remedy.Correct("the route to " + address).Noting(note))
	}
	return remedy.If("a proxy has that address", remedy.Redirect("the proxy", "the peer port of "+to.Name)).OrIf("the peer URL has changed", relisten...)
}

func (p *peerProof) certificateFault(to cluster.Contact, err error) (condition.Condition, bool) {
	files := p.tls.Files
	own := cmp.Or(files.ClientCertFile, files.CertFile, "--peer-cert-file")
	theirs := func(with string) remedy.Step {
		return remedy.Renew("the peer certificate", with).On(to.Name).Noting(health.NoRestart)
	}
	correct := func(path string) remedy.Step { return remedy.Correct(path).Noting(health.NoRestart) }
	trust := func(path string) remedy.Step {
		return remedy.Correct(path).Noting("that certificate's CA is needed besides the present ones, on which other members and clients may depend. " + remedy.Capital(health.NoRestart))
	}
	c := condition.Condition{Name: condition.CertificateUnusable}
	switch {
	case errors.Is(err, listen.ErrRevoked):
		c.Text = "the peer certificate of " + to.Name + " is revoked by " + files.CRLFile
		c.Plan = remedy.Do(theirs("")).OrIf("it was revoked by mistake", correct(files.CRLFile))
	case errors.Is(err, listen.ErrClientRejected):
		c.Text = "the peer certificate of " + to.Name + " has none of the allowed names"
		c.Plan = remedy.Do(theirs("one that has a name from --peer-cert-allowed-cn or --peer-cert-allowed-hostname"))
	case errors.As(err, new(*tls.CertificateVerificationError)):
		c.Text = "this member refuses the peer certificate of " + to.Name + ": " + pemfile.DescribeDistrust(err)
		if c.Plan = remedy.Do(theirs("a valid one")); !p.pinned {
			c.Plan = c.Plan.OrIf("that certificate is right", trust(cmp.Or(files.TrustedCAFile, "--peer-trusted-ca-file")))
		}
	case errors.Is(err, errWrongSource), strings.Contains(alertIn(err), "certificate"):
		c.Text = "the member " + to.Name + " refuses this member's certificate in " + own + ": " + cmp.Or(alertIn(err), errWrongSource.Error())
		if flaw := p.tls.Client.Flaw(); flaw != nil {
			c.Text = "the member " + to.Name + " refuses this member: " + flaw.Error()
		}
		c.Plan = remedy.Do(remedy.Renew(own, "a valid certificate").Noting(health.NoRestart)).
			OrIf("that certificate is right", trust("the peer CAs or the revocation list").On(to.Name))
	}
	return c, c.Text != ""
}

// alertIn returns the text of the TLS alert that the other side has sent, or "". Package tls does not export the type.
func alertIn(err error) string {
	if remote, ok := errors.AsType[*net.OpError](err); ok && remote.Op == "remote error" {
		return remote.Err.Error()
	}
	return ""
}
