package sim

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
)

// These checks concern the record of a cluster with --pki-dir. The rules are in internal/cluster/trust/DESIGN.md.

const (
	promiseOneRecord = "all machines have the same record, and the key of its CA"
	promiseOneUse    = "a token works once"
	promiseEvicted   = "an evicted machine stays out"
	promiseCertified = "a client's certificate works until it is revoked, or its CA is retired"

	pathTokenUsed = "check: a used token is refused"
)

// granted has what the cluster has acknowledged to the operator.
type granted struct {
	clients []*certified // only tasks change it

	mu        sync.Mutex
	evicted   []string          // keys
	claimedBy map[string]string // by the token
	lastToken trust.Token
}

// certified is a client with the files of keelson cert issue.
type certified struct {
	name, dir string
	ended     bool // it was revoked, or its CA was retired
}

func (g *granted) evict(key string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.evicted = append(g.evicted, key)
}

// noteClaim is called when a token has worked for a machine.
func (w *world) noteClaim(token trust.Token, name string) {
	g := &w.granted
	g.mu.Lock()
	defer g.mu.Unlock()
	if other, used := g.claimedBy[token.Encode()]; used && other != name {
		w.fail(promiseOneUse, "%s and %s have both got the settings with one token", other, name)
	}
	g.claimedBy[token.Encode()], g.lastToken = name, token
}

// claimElsewhere tries a token on a machine that has no other part in the run.
func (w *world) claimElsewhere(token trust.Token) {
	shell, dir := w.net.Host(clientHost).Start(), w.newDir()
	defer shell.Kill()
	defer os.RemoveAll(dir)
	self := pki.Self{Name: "other-" + filepath.Base(dir), Address: trust.Address{ClientURL: "https://other:2381", PeerURL: "https://other:2380"}}
	_, _, err := pki.Newcomer{Dir: dir, Self: self, Token: token, Machine: machine.Machine{Network: shell}}.Claim(context.Background())
	if err == nil {
		w.noteClaim(token, self.Name)
	} else if unless(err, trust.ErrUsedToken.Error()) == nil {
		w.reach(pathTokenUsed)
	}
}

// awaitOneRecord demands that the directories of these machines soon have the same record.
func (w *world) awaitOneRecord(nodes []*node) {
	err := w.eventually(writeBound, func() error {
		first := w.directory(nodes[0]).Record().Encode()
		for _, n := range nodes[1:] {
			if w.directory(n).Record().Encode() != first {
				return fmt.Errorf("the records of %s and %s differ", nodes[0], n)
			}
		}
		return nil
	})
	if err != nil {
		w.failAndAudit(promiseOneRecord, "%v", err)
	}
}

// checkTrust runs at the end of an era.
func (w *world) checkTrust() {
	if !w.plan.invitations {
		return
	}
	if token := w.granted.lastToken; len(token.Members) > 0 {
		w.claimElsewhere(token)
	}
	w.awaitOneRecord(w.members())
	r := w.directory(w.nodes[0]).Record()
	for _, key := range w.granted.evicted {
		if m := r.Machines[key]; m.State != trust.Evicted {
			w.fail(promiseEvicted, "the record has the evicted key %s as the machine %q in state %d", key, m.Name, m.State)
		}
	}
	for _, ca := range r.CAs {
		for key := range ca.Sealed {
			if !r.Trusts(key) {
				w.fail(promiseEvicted, "a CA's key is sealed for the evicted machine %s", r.Machines[key].Name)
			}
		}
	}
	if len(r.List()) != len(w.members()) {
		w.fail(promiseOneRecord, "the record lists %s, but the machines are %v", trust.Names(r.List()), w.members())
	}
	for _, n := range w.members() {
		if _, err := w.directory(n).Signer(r); err != nil {
			w.fail(promiseOneRecord, "%s: %v", n, err)
		}
		for _, c := range w.granted.clients {
			w.checkCertified(n, c)
		}
	}
}

func (w *world) checkCertified(n *node, c *certified) {
	if c.ended {
		if w.callWithTLS(n, c) == nil {
			w.fail(promiseCertified, "%s answers %s, whose certificate has ended", n, c.name)
		}
	} else if err := w.eventually(writeBound, func() error { return w.callWithTLS(n, c) }); err != nil {
		w.failAndAudit(promiseCertified, "%s does not answer %s: %v", n, c.name, err)
	}
}

// callWithTLS sends one request with a client's files.
func (w *world) callWithTLS(n *node, c *certified) error {
	pair, err := tls.LoadX509KeyPair(filepath.Join(c.dir, "client.crt"), filepath.Join(c.dir, "client.key"))
	w.must(err)
	ca, err := os.ReadFile(filepath.Join(c.dir, config.PKICAFile))
	w.must(err)
	settings := &tls.Config{
		ServerName: n.name, RootCAs: x509.NewCertPool(), InsecureSkipVerify: c.ended, // only the server's refusal counts then
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil },
	}
	settings.RootCAs.AppendCertsFromPEM(ca)
	shell := w.net.Host(clientHost).Start()
	defer shell.Kill()
	defer time.AfterFunc(callTimeout, shell.Kill).Stop()
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	raw, err := shell.Connect(ctx, strings.TrimPrefix(n.secureURL(), "https://"))
	if err != nil {
		return err
	}
	conn := tls.Client(raw, settings)
	if _, err := fmt.Fprint(conn, "GET /version HTTP/1.0\r\n\r\n"); err != nil {
		return err
	}
	_, err = http.ReadResponse(bufio.NewReader(conn), nil)
	return err
}
