package selfcheck

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
)

// This file shows that a member could connect to the others again. Open connections hide a changed certificate, firewall or DNS record.
//
// A probe uses the TLS files on the disk, unless the server has refused those. A refusal breaks the promise Restart by itself.
// A member that is down is no fault here: member_away reports it.

// answerTimeout limits the call that tells a member that is down from one that takes no new connections.
const answerTimeout = 500 * time.Millisecond

// errDismissed is how a member refuses a certificate that lacks the caller's address. It sends no alert for that check.
var errDismissed = errors.New("the other side closes the connection after the TLS handshake")

// peerProof has the state of that proof.
type peerProof struct {
	cluster *cluster.Cluster
	tls     front.PeerTLS
	// pinned is set if the members know each other by their keys, as after keelson init.
	pinned bool
	// accepted is the last configuration that another member has accepted.
	accepted *tls.Config
}

func (s Server) provePeerURLs(c *cluster.Cluster) condition.Proof {
	p := &peerProof{cluster: c, tls: s.PeerTLS, pinned: s.Front.Network.Flags.PKIDir != ""}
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
	errs, ok := probeRound[cluster.Contact]{dialing.Machine, probeTimeout, probe}.run(ctx, contacts)
	all := []condition.Evidence{condition.KeptUnless()}
	for i, to := range contacts {
		if errs[i] == nil {
			p.accepted = config
		} else {
			all = append(all, p.judge(ctx, to, errs[i]))
		}
	}
	if !ok || outOfTime(ctx) {
		return probesCutShort
	}
	if p.accepted != config && !p.tls.Files.SelfSigns() && slices.ContainsFunc(contacts, usesTLS) {
		all = append(all, condition.Evidence{State: condition.NotKnown, Text: "no other member has accepted the peer certificate yet"})
	}
	return condition.Weigh(all...)
}

func probePeer(ctx context.Context, dialing peer.Dialing, to cluster.Contact) error {
	conn, err := dialing.Connect(ctx, to.URL)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err = greet(ctx, conn); hungUp(err) && usesTLS(to) {
		return errors.Join(errDismissed, err)
	}
	return err
}

// judge returns the evidence of a failed probe. A member that refuses a handshake runs. Any other must show that on an open connection.
func (p *peerProof) judge(ctx context.Context, to cluster.Contact, err error) condition.Evidence {
	target := to.Name + " at " + withoutSecrets(to.URL)
	switch text := p.describeRefusal(to, err); {
	case text != "":
		return condition.KeptUnless(condition.Condition{Name: condition.CertificateUnusable, Text: text})
	case alertIn(err) != "":
	case !to.Connected || !p.stillAnswers(ctx, to):
		return condition.KeptUnless()
	case late(err):
		return lateProbe(target)
	}
	return condition.KeptUnless(urlUnusable(target, err))
}

func (p *peerProof) stillAnswers(ctx context.Context, to cluster.Contact) bool {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	return p.cluster.StillAnswers(ctx, to.ID)
}

// describeRefusal says which side has refused which certificate, or returns "". The error does not show whether the certificate or the
// other side's list of CAs is wrong.
func (p *peerProof) describeRefusal(to cluster.Contact, err error) string {
	files := p.tls.Files
	switch {
	case p.pinned && (errors.As(err, new(x509.HostnameError)) || errors.As(err, new(x509.UnknownAuthorityError))):
		return "" // a stranger's certificate says nothing about the member. Go checks the name before the CA
	case errors.Is(err, listen.ErrRevoked):
		return "the peer certificate of " + to.Name + " is revoked by " + files.CRLFile
	case errors.Is(err, listen.ErrClientRejected):
		return "the peer certificate of " + to.Name + " has none of the allowed names"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "this member refuses the peer certificate of " + to.Name + ": " + pemfile.DescribeDistrust(err)
	case errors.Is(err, errDismissed), strings.Contains(alertIn(err), "certificate"):
		if flaw := p.tls.Client.Flaw(); flaw != nil {
			return "the member " + to.Name + " refuses this member, and " + flaw.Error()
		}
		own := cmp.Or(files.ClientCertFile, files.CertFile, "--peer-cert-file")
		return "the member " + to.Name + " refuses this member, whose certificate is in " + own + ": " + cmp.Or(alertIn(err), errDismissed.Error())
	}
	return ""
}

// alertIn returns the text of the TLS alert that the other side has sent, or "". Package tls does not export the type.
func alertIn(err error) string {
	if remote, ok := errors.AsType[*net.OpError](err); ok && remote.Op == "remote error" {
		return remote.Err.Error()
	}
	return ""
}
