package trust

import (
	"crypto"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// This file has the part of the record that is kept beside the backup. If all directories are lost or rolled back, a restored cluster
// would otherwise accept revoked certificates and evicted machines again.

const excerptVersion = 1

// Excerpt is the public part of a record, as it is kept beside the backup. It has no secret, no address, and no name of a client.
type Excerpt struct {
	facts
	// line has the signing CA, and then the links that lead from it to earlier CAs without a gap.
	line []*x509.Certificate
}

type facts struct {
	Version int `json:"version"`
	// CA is the newest CA, which signs the excerpt. Links has the cross-signed certificates of all rotations, the newest first.
	CA    []byte   `json:"ca"`
	Links [][]byte `json:"links,omitempty"`
	// Trusted has the KeyID of each CA that is not retired. The value maps the serial numbers of its revoked certificates to their expiry.
	Trusted map[string]map[string]time.Time `json:"trusted"`
	// Evicted has the sorted KeyIDs of the machines that are leaving or evicted.
	Evicted []string `json:"evicted,omitempty"`
}

type signedFacts struct {
	Facts     json.RawMessage `json:"facts"`
	Signature []byte          `json:"signature"`
}

// Excerpt returns the record's public part. It returns nil if the record refuses nothing, or lacks the CA that would have to sign.
func (r *Record) Excerpt() *Excerpt {
	f := facts{Version: excerptVersion, CA: r.CAs[r.NewestCA()].Cert, Trusted: map[string]map[string]time.Time{}}
	for _, id := range r.newestFirst() {
		for _, link := range parseAll(r.CAs[id].Chain) {
			if IsOwnCA(link) && !hasCertificate(f.Links, link.Raw) {
				f.Links = append(f.Links, link.Raw)
			}
		}
	}
	revokes := false
	for _, id := range r.TrustedCAs() {
		revoked := map[string]time.Time{}
		for serial, c := range r.Clients {
			if c.CA == id && c.Revoked {
				revoked[serial], revokes = stamp(c.Expires), true
			}
		}
		f.Trusted[KeyID(r.CAs[id].certificate())] = revoked
	}
	for _, id := range slices.Sorted(maps.Keys(r.Machines)) {
		if r.Machines[id].State != Active {
			f.Evicted = append(f.Evicted, id)
		}
	}
	if r.Stranded() || !revokes && len(f.Links)+len(f.Evicted) == 0 {
		return nil
	}
	return f.excerpt(r.CAs[r.NewestCA()].certificate())
}

func (f facts) excerpt(signer *x509.Certificate) *Excerpt {
	e := &Excerpt{facts: f, line: []*x509.Certificate{signer}}
	for _, link := range parseAll(f.Links) {
		follows := KeyID(link) == KeyID(signer)
		if len(e.line) > 1 {
			follows = signedBy(e.line[len(e.line)-1], link)
		}
		if follows && IsOwnCA(link) { // the CA has signed the clients' keys too
			e.line = append(e.line, link)
		}
	}
	return e
}

func (f facts) encode() []byte {
	text, err := json.Marshal(f)
	if err != nil {
		panic(err) // the times have come from JSON or from stamp
	}
	return text
}

// ID is the same for equal excerpts.
func (e *Excerpt) ID() string { return Fingerprint(e.encode()) }

func signedExcerptText(facts []byte) []byte { return append([]byte("keelson excerpt "), facts...) }

var mldsaAlgorithms = map[mldsa.Parameters]x509.SignatureAlgorithm{
	mldsa.MLDSA44(): x509.MLDSA44, mldsa.MLDSA65(): x509.MLDSA65, mldsa.MLDSA87(): x509.MLDSA87,
}

// signatureScheme returns how a CA with that kind of key signs an excerpt.
func signatureScheme(ca *x509.Certificate) (x509.SignatureAlgorithm, crypto.Hash) {
	switch ca.PublicKeyAlgorithm {
	case x509.RSA:
		return x509.SHA256WithRSA, crypto.SHA256
	case x509.Ed25519:
		return x509.PureEd25519, 0
	case x509.MLDSA:
		return mldsaAlgorithms[ca.PublicKey.(*mldsa.PublicKey).Parameters()], 0
	}
	return x509.ECDSAWithSHA256, crypto.SHA256
}

// Sign returns the text of the excerpt's file. ca must be the record's newest CA.
func (e *Excerpt) Sign(ca *Signer) (_ []byte, err error) {
	file := signedFacts{Facts: e.encode()}
	_, hash := signatureScheme(ca.Cert)
	if file.Signature, err = crypto.SignMessage(ca.Key, rand.Reader, signedExcerptText(file.Facts), hash); err != nil {
		return nil, fmt.Errorf("sign the list of revocations: %w", err)
	}
	return json.Marshal(file)
}

// DecodeExcerpt parses the result of Sign. It checks that the excerpt's own CA has signed it.
func DecodeExcerpt(text []byte) (*Excerpt, error) {
	var file signedFacts
	var f facts
	if err := errors.Join(json.Unmarshal(text, &file), json.Unmarshal(file.Facts, &f)); err != nil || f.Version != excerptVersion {
		return nil, errors.New("it is not JSON of a known version")
	}
	signer, err := x509.ParseCertificate(f.CA)
	if err != nil {
		return nil, err
	}
	algorithm, _ := signatureScheme(signer)
	if err := signer.CheckSignature(algorithm, signedExcerptText(file.Facts), file.Signature); err != nil {
		return nil, err
	}
	return f.excerpt(signer), nil
}

// succeeds reports whether rotations have led from ca to the excerpt's CA.
func (e *Excerpt) succeeds(ca *x509.Certificate) bool {
	return KeyID(ca) != KeyID(e.line[0]) && slices.ContainsFunc(e.line[1:], func(link *x509.Certificate) bool { return signedBy(link, ca) })
}

// speaksFor reports whether the excerpt was signed by ca, or by a successor of ca. No other excerpt counts, so neither access to the backup
// nor the key of a retired CA gives power over a cluster.
func (e *Excerpt) speaksFor(ca *x509.Certificate) bool {
	return KeyID(ca) == KeyID(e.line[0]) || e.succeeds(ca)
}

// Covers reports whether e makes the other excerpt redundant. The record of e must not lack the other, which takes care of retirements.
func (e *Excerpt) Covers(other *Excerpt) bool {
	for key, revoked := range other.Trusted {
		own, trusted := e.Trusted[key]
		for serial := range revoked {
			if _, has := own[serial]; trusted && !has {
				return false
			}
		}
	}
	lacksLink := func(link []byte) bool { return !hasCertificate(e.Links, link) }
	lacksEviction := func(id string) bool { return !slices.Contains(e.Evicted, id) }
	return e.speaksFor(other.line[0]) && !slices.ContainsFunc(other.Links, lacksLink) && !slices.ContainsFunc(other.Evicted, lacksEviction)
}

// Heed revokes, retires and evicts as the excerpts say. It adds no CA and no machine, because the holder of an old CA's key could forge a
// successor.
func (r *Record) Heed(excerpts []*Excerpt) {
	for _, e := range excerpts {
		if e.speaksFor(r.CAs[r.NewestCA()].certificate()) {
			r.evictAll(e.Evicted)
		}
		for _, id := range r.TrustedCAs() {
			r.heedFor(id, e)
		}
	}
	r.settle()
}

// Lacks returns the excerpts that would change the record if it heeded them.
func (r *Record) Lacks(excerpts []*Excerpt) (lacked []*Excerpt) {
	for _, e := range excerpts {
		heeding := r.Clone()
		if heeding.Heed([]*Excerpt{e}); heeding.Encode() != r.Encode() {
			lacked = append(lacked, e)
		}
	}
	return lacked
}

// heedFor applies what an excerpt says about one CA.
func (r *Record) heedFor(id string, e *Excerpt) {
	ca := r.CAs[id]
	cert := ca.certificate()
	if !e.speaksFor(cert) {
		return
	}
	revoked, trusted := e.Trusted[KeyID(cert)]
	ca.Retired = !trusted && e.succeeds(cert)
	r.CAs[id] = ca
	for serial, expires := range revoked {
		c, recorded := r.Clients[serial]
		if !recorded {
			c = Client{CA: id, Expires: stamp(expires)}
		}
		if c.CA == id {
			r.Revoke(serial, c)
		}
	}
}

// evictAll begins the eviction of the active machines among these KeyIDs, unless no machine would stay.
func (r *Record) evictAll(ids []string) {
	staying := r.Staying()
	going := slices.DeleteFunc(slices.Clone(staying), func(m Machine) bool { return !slices.Contains(ids, m.ID()) })
	if len(going) == len(staying) {
		return
	}
	for _, m := range going {
		r.beginEviction(m)
	}
}

// MissingCA returns the newest CA of the excerpts that has replaced the record's newest CA, or nil.
func (r *Record) MissingCA(excerpts []*Excerpt) (missing *x509.Certificate) {
	newest := r.CAs[r.NewestCA()].certificate()
	rotations := 0
	for _, e := range excerpts {
		if e.succeeds(newest) && len(e.line) > rotations {
			missing, rotations = e.line[0], len(e.line)
		}
	}
	return missing
}

// LacksOlderCA reports whether the excerpts of the record's newest CA all trust more CAs than the record does.
func (r *Record) LacksOlderCA(excerpts []*Excerpt) (lacks bool) {
	newest := KeyID(r.CAs[r.NewestCA()].certificate())
	for _, e := range excerpts {
		if KeyID(e.line[0]) != newest {
			continue
		}
		if lacks = len(e.Trusted) > len(r.TrustedCAs()); !lacks {
			break
		}
	}
	return lacks
}

// DescribeCA names a CA so that an operator can find its file.
func DescribeCA(ca *x509.Certificate) string { return fmt.Sprintf("%.80q", ca.Subject.CommonName) }
