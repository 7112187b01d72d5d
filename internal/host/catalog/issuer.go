package catalog

import (
	"crypto/sha256"
	"crypto/x509"
	"slices"
	"sync"
)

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
