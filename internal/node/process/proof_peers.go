package process

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
)

// This file shows that a member could connect to the others again. Open connections hide a changed certificate, firewall or DNS record.
//
// A knock uses the TLS files on the disk, unless the server has refused those. A refusal breaks the promise Restart by itself.
// A member that is down is no fault here: member_away reports it.

// answerTimeout limits the call that tells a member that is down from one that takes no new connections.
const answerTimeout = 500 * time.Millisecond

// errWrongSource stands for a connection that is closed right after the TLS handshake. A member sends no alert for that check.
var errWrongSource = errors.New("it probably lacks the address that this member connects from")

// peerProof has the state of that proof, for one promise.
type peerProof struct {
	cluster *cluster.Cluster
	tls     peerTLS
	promise condition.Promise
	// accepted is the last configuration that another member has accepted.
	accepted *tls.Config
}

func (a *assembly) provePeerURLs(c *cluster.Cluster, promise condition.Promise) condition.Proof {
	p := &peerProof{cluster: c, tls: a.peerTLS, promise: promise}
	return sparingly(p.prove, func() string {
		contacts, _ := c.Contacts()
		if slices.ContainsFunc(contacts, func(to cluster.Contact) bool { return !to.Connected && usesTLS(to) }) {
			return time.Now().String() // the member may come back with a bad certificate
		}
		return fmt.Sprintf("%v %p", contacts, p.tls.client.Config())
	})
}

func usesTLS(to cluster.Contact) bool {
	return strings.HasPrefix(to.URL, "https:") || strings.HasPrefix(to.URL, "unixs:")
}

func (p *peerProof) prove(ctx context.Context) condition.Evidence {
	config := p.tls.client.Config()
	contacts, dialing := p.cluster.Contacts()
	contacts = slices.DeleteFunc(contacts, func(to cluster.Contact) bool { return !to.Connected && !usesTLS(to) })
	errs := knockAll(ctx, contacts, func(ctx context.Context, to cluster.Contact) error { return knockAtPeer(ctx, dialing, to) })
	var faults []condition.Condition
	for i, to := range contacts {
		if errs[i] == nil {
			p.accepted = config
		} else if c, ok := p.fault(ctx, to, errs[i]); ok && c.Causes != nil {
			faults = slices.Insert(faults, 0, c)
		} else if ok {
			faults = append(faults, c)
		}
	}
	untested := p.accepted != config && !selfSigns(p.tls.files) && slices.ContainsFunc(contacts, usesTLS)
	switch {
	case outOfTime(ctx):
		return knocksCutShort
	case len(faults) == 0 && untested && p.promise == condition.Restart:
		return condition.Evidence{State: condition.NotKnown, Text: "no other member is up to test the peer certificate"}
	}
	return condition.Weigh(condition.KeptUnless(faults...)) // keeps the first of each name
}

func knockAtPeer(ctx context.Context, dialing peer.Dialing, to cluster.Contact) error {
	conn, err := dialing.Connect(ctx, to.URL)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err = greet(ctx, conn); hungUp(err) && usesTLS(to) {
		return errWrongSource
	}
	return err
}

// fault returns the condition for a failed knock, or false if the member is just down.
func (p *peerProof) fault(ctx context.Context, to cluster.Contact, err error) (condition.Condition, bool) {
	if c, ok := p.certificateFault(to, err); ok {
		if !to.Connected {
			c.Causes = []condition.Name{condition.MemberAway, condition.NoLeader, condition.AwaitsPartner}
		}
		return c, true
	}
	target := to.Name + " at " + withoutSecrets(to.URL)
	if alertIn(err) != "" {
		return urlUnusable(target, err, "Give all members the same TLS versions and cipher suites"), true
	}
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	remedy := "Fix DNS or the firewall before any member restarts. If the peer URL has changed, restart " + to.Name + " with it, or change it back"
	return urlUnusable(target, err, remedy), to.Connected && p.cluster.StillAnswers(ctx, to.ID)
}

func (p *peerProof) certificateFault(to cluster.Contact, err error) (condition.Condition, bool) {
	const noRestart = ". That needs no restart"
	own := cmp.Or(p.tls.files.ClientCertFile, p.tls.files.CertFile, "--peer-cert-file")
	c := condition.Condition{Name: condition.CertificateUnusable}
	switch {
	case errors.Is(err, listen.ErrRevoked):
		c.Text = "the peer certificate of " + to.Name + " is revoked by " + p.tls.files.CRLFile
		c.Remedy = "Renew that certificate, or fix the revocation list" + noRestart
	case errors.Is(err, listen.ErrClientRejected):
		c.Text = "the peer certificate of " + to.Name + " has none of the allowed names"
		c.Remedy = "Renew it with a name from --peer-cert-allowed-cn or --peer-cert-allowed-hostname" + noRestart
	case errors.As(err, new(*tls.CertificateVerificationError)):
		c.Text = "this member refuses the peer certificate of " + to.Name + ": " + pemfile.DescribeDistrust(err)
		c.Remedy = "Replace that certificate. If it is right, fix this member's " + cmp.Or(p.tls.files.TrustedCAFile, "--peer-trusted-ca-file") + noRestart
	case errors.Is(err, errWrongSource), strings.Contains(alertIn(err), "certificate"):
		c.Text = "the member " + to.Name + " refuses this member's certificate in " + own + ": " + cmp.Or(alertIn(err), err.Error())
		if flaw := p.tls.client.Flaw(); flaw != nil {
			c.Text = "the member " + to.Name + " refuses this member: " + flaw.Error()
		}
		c.Remedy = "Replace " + own + ". If it is right, fix the peer CAs or the revocation list of " + to.Name + noRestart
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
