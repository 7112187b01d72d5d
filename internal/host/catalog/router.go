package catalog

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// maxPresented bounds the certificates that a client may send.
const maxPresented = 10

var (
	// ErrNoStore means that a certificate is not valid for any store, nor for the administrators.
	ErrNoStore = errors.New("no store admits the certificate")
	// ErrAmbiguous means that several rules claim a certificate. It then reaches none of them, because a guess could show one
	// customer's data to another.
	ErrAmbiguous = errors.New("the certificate is ambiguous")
)

// Router finds the store of a certificate, by the rules of one listing. It is immutable and safe for concurrent use.
type Router struct {
	families map[string]*family // by subject
	servers  map[string]*server // by server name; nil for a name that two stores have
	searches *searches
}

// server is the server certificate of a store. It is parsed at its first use.
type server struct {
	store *Entry
	pair  func() (tls.Certificate, error)
}

// Route is where a client's certificate leads.
type Route struct {
	// Store is nil for an administrator. It may be in any state.
	Store *Entry
	// Chains are the verified chains, each from the client's certificate to one of the store's authorities.
	Chains [][]*x509.Certificate
}

// NewRouter returns the router for a listing. It takes over what previous has learnt. previous may be nil.
func NewRouter(l *Listing, t Trust, previous *Router) *Router {
	if previous == nil {
		previous = &Router{searches: new(searches)}
	}
	r := &Router{families: map[string]*family{}, servers: map[string]*server{}, searches: previous.searches}
	r.add(&rule{authorities: fromFlags(t.Admin)})
	host := fromFlags(t.Host)
	for _, s := range l.Stores {
		r.add(ruleOf(s, host))
		for _, name := range s.ServerNames {
			srv := previous.servers[name]
			if _, taken := r.servers[name]; taken {
				srv = nil
			} else if srv == nil || srv.store != s {
				srv = &server{store: s, pair: sync.OnceValues(s.keyPair)}
			}
			r.servers[name] = srv
		}
	}
	return r
}

func (s *Entry) keyPair() (tls.Certificate, error) {
	return tls.X509KeyPair([]byte(s.ServerCert), []byte(s.ServerKey))
}

func (r *Router) add(rule *rule) {
	for _, a := range rule.authorities {
		f := r.families[string(a.RawSubject)]
		if f == nil {
			f = &family{signers: map[keyID]*signer{}, byID: map[string][]keyID{}}
			r.families[string(a.RawSubject)] = f
		}
		f.add(claim{rule, a})
	}
}

// ServerCertificate returns the certificate of the store that has a server name, or nil.
func (r *Router) ServerCertificate(serverName string) *tls.Certificate {
	if srv := r.servers[strings.ToLower(serverName)]; srv != nil {
		if pair, err := srv.pair(); err == nil {
			return &pair
		}
	}
	return nil
}

// fit is a claim whose rule admits a certificate.
type fit struct {
	claim
	chains [][]*x509.Certificate
}

// Route verifies the certificates that a client has presented, its own first, and returns where they lead.
// The error wraps ErrNoStore or ErrAmbiguous. It may name other stores, so it is for the host's log only.
func (r *Router) Route(presented []*x509.Certificate, now time.Time) (Route, error) {
	if len(presented) == 0 || len(presented) > maxPresented {
		return Route{}, fmt.Errorf("%w: the client sent %d certificates, and must send 1 to %d", ErrNoStore, len(presented), maxPresented)
	}
	signers := r.signers(presented)
	fits, err := verify(presented, signers, now)
	if len(fits) == 0 {
		return Route{}, fmt.Errorf("%w %q of %q: %w", ErrNoStore, presented[0].Subject.CommonName, presented[0].Issuer, err)
	}
	witnesses := slices.Clone(presented)
	for _, f := range fits {
		witnesses = append(witnesses, f.authority.Certificate)
	}
	witnesses = slices.Clip(witnesses)
	doubtful := func(f fit) bool { return !f.authority.genuine(presented, witnesses) }
	if sure := slices.DeleteFunc(slices.Clone(fits), doubtful); len(sure) > 0 {
		// Keep the doubtful fits of the same rule: a revocation list may need their chains.
		fits = slices.DeleteFunc(fits, func(f fit) bool { return f.rule != sure[0].rule && doubtful(f) })
	}
	winner := fits[0].rule
	route := Route{Store: winner.store}
	for _, f := range fits {
		if f.rule != winner {
			return Route{}, ambiguous(presented[0], winner, f.rule)
		}
		route.Chains = append(route.Chains, f.chains...)
	}
	// An authority that belongs to others must not reach this store through a parent, whatever name it signs.
	for _, s := range signers {
		if !passes(route.Chains, s.claims[0].authority.key) || winner.trusts(s.claims[0].authority.key) {
			continue
		}
		for _, c := range s.claims {
			if !c.rule.shares(winner) && c.authority.genuine(presented, witnesses) {
				return Route{}, ambiguous(presented[0], winner, c.rule)
			}
		}
	}
	return route, nil
}

// signers returns the known signers of the presented certificates.
func (r *Router) signers(presented []*x509.Certificate) (all []*signer) {
	// A client's own certificate may be listed as an authority, as with etcd.
	if f := r.families[string(presented[0].RawSubject)]; f != nil {
		if s := f.signers[keyOf(presented[0])]; s != nil {
			all = append(all, s)
		}
	}
	for _, cert := range presented {
		if f := r.families[string(cert.RawIssuer)]; f != nil {
			for _, s := range r.searches.signersOf(cert, f) {
				if !slices.Contains(all, s) {
					all = append(all, s)
				}
			}
		}
	}
	return all
}

// verify returns the claims that admit a client. If there are none, the error says why.
// Each authority is verified alone, so that no other can use up the verifier's limit of signatures.
func verify(presented []*x509.Certificate, signers []*signer, now time.Time) (fits []fit, why error) {
	leaf := presented[0]
	opts := x509.VerifyOptions{Intermediates: x509.NewCertPool(), CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	for _, cert := range presented[1:] {
		opts.Intermediates.AddCert(cert)
	}
	why = errors.New("no store has this CA")
	if len(signers) > 0 {
		why = errors.New("no store of this CA has this --client-name")
	}
	for _, s := range signers {
		for _, c := range slices.Concat(s.open, s.named[leaf.Subject.CommonName]) {
			opts.Roots = x509.NewCertPool()
			opts.Roots.AddCert(c.authority.Certificate)
			if chains, err := leaf.Verify(opts); err != nil {
				why = err
			} else {
				fits = append(fits, fit{c, chains})
			}
		}
	}
	return fits, why
}

// genuine reports whether an authority is proven, presented by the client, or signed by one of witnesses.
// Any other may be a forgery, which a store has registered to lock out the clients of another store.
func (a *authority) genuine(presented, witnesses []*x509.Certificate) bool {
	return a.proven() || slices.ContainsFunc(presented, a.Equal) ||
		slices.ContainsFunc(witnesses, func(w *x509.Certificate) bool { return signed(w, a.Certificate) })
}

// passes reports whether a key is that of an intermediate certificate in one of the chains.
func passes(chains [][]*x509.Certificate, key keyID) bool {
	for _, chain := range chains {
		for i := 1; i < len(chain)-1; i++ {
			if keyOf(chain[i]) == key {
				return true
			}
		}
	}
	return false
}

func ambiguous(leaf *x509.Certificate, a, b *rule) error {
	return fmt.Errorf("%w: %q of %q belongs to both %s and %s. Give one of them another CA or name",
		ErrAmbiguous, leaf.Subject.CommonName, leaf.Issuer, min(a.String(), b.String()), max(a.String(), b.String()))
}

// signer is a key that signs under one subject, with all rules that trust it.
type signer struct {
	claims []claim            // all of them
	open   []claim            // those that admit every name
	named  map[string][]claim // the others, by each of their names
	proven bool               // an authority of a claim is proven
}

// claim is one authority of one rule.
type claim struct {
	rule      *rule
	authority *authority
}

func (s *signer) add(c claim) {
	s.claims = append(s.claims, c)
	s.proven = s.proven || c.authority.proven()
	if len(c.rule.names) == 0 {
		s.open = append(s.open, c)
	}
	for _, name := range c.rule.names {
		s.named[name] = append(s.named[name], c)
	}
}

// family has the signers with one subject. A thousand customers may all call their authority "etcd-ca".
type family struct {
	signers map[keyID]*signer
	byID    map[string][]keyID // by the key identifier in their certificates, which is only a hint
	// sum is the XOR of the keys. It tells whether a remembered search was made among the same signers.
	sum keyID
}

func (f *family) add(c claim) {
	a := c.authority
	if f.signers[a.key] == nil {
		f.signers[a.key] = &signer{named: map[string][]claim{}}
		for i, b := range a.key {
			f.sum[i] ^= b
		}
	}
	f.signers[a.key].add(c)
	if id := string(a.SubjectKeyId); id != "" && !slices.Contains(f.byID[id], a.key) {
		f.byID[id] = append(f.byID[id], a.key)
	}
}

// fewSigners is the number of signatures that a search checks without waiting for its turn.
const fewSigners = 8

// searches finds the signers of certificates. Successive routers share it.
type searches struct {
	done memo[[sha256.Size]byte, search]
	// long is held while all signers of a large family are tried. So clients with unknown certificates keep only one core busy.
	long sync.Mutex
}

// search has the keys that verify a certificate, among the signers of a family.
type search struct {
	among keyID
	keys  []keyID
}

// signersOf returns the signers in f whose keys verify the signature of cert.
//
// A proven signer ends the search. Other keys can be computed that verify the same signature, but nobody holds them.
func (s *searches) signersOf(cert *x509.Certificate, f *family) (found []*signer) {
	if len(f.signers) <= fewSigners {
		for _, key := range f.try(cert) {
			found = append(found, f.signers[key])
		}
		return found
	}
	sum := sha256.Sum256(cert.Raw)
	last, _ := s.done.get(sum)
	if last.among != f.sum {
		hints := f.byID[string(cert.AuthorityKeyId)]
		for _, key := range slices.Concat(last.keys, hints[:min(len(hints), fewSigners)]) {
			if hint := f.signers[key]; hint != nil && hint.proven && hint.signed(cert) {
				return []*signer{hint}
			}
		}
		s.long.Lock()
		// A client opens many connections at once. Only the first needs to search.
		if last, _ = s.done.get(sum); last.among != f.sum {
			last = search{among: f.sum, keys: f.try(cert)}
			s.done.put(sum, last)
		}
		s.long.Unlock()
	}
	for _, key := range last.keys {
		if signer := f.signers[key]; signer != nil {
			found = append(found, signer)
		}
	}
	return found
}

// try returns the keys that verify the signature of cert.
func (f *family) try(cert *x509.Certificate) (keys []keyID) {
	for key, signer := range f.signers {
		if signer.signed(cert) {
			if signer.proven {
				return []keyID{key}
			}
			keys = append(keys, key)
		}
	}
	return keys
}

func (s *signer) signed(cert *x509.Certificate) bool {
	return signed(s.claims[0].authority.Certificate, cert)
}

// memoSize bounds the entries of a memo.
const memoSize = 1 << 14

// memo remembers the results of a costly function. When it is full, it forgets a random entry. It is safe for concurrent use.
type memo[K comparable, V any] struct {
	mu      sync.Mutex
	entries map[K]V
}

func (m *memo[K, V]) get(key K) (V, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	value, ok := m.entries[key]
	return value, ok
}

func (m *memo[K, V]) put(key K, value V) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.entries == nil {
		m.entries = map[K]V{}
	}
	for old := range m.entries {
		if len(m.entries) < memoSize {
			break
		}
		delete(m.entries, old)
	}
	m.entries[key] = value
}
