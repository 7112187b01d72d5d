package trust

import (
	"bytes"
	"crypto"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"slices"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// published returns the cluster's excerpt as a reader gets it.
func (c cluster) published() []*Excerpt {
	return []*Excerpt{must(DecodeExcerpt(must(c.Excerpt().Sign(c.signer()))))}
}

func (c cluster) copy() cluster { return cluster{c.Clone(), c.seals} }

func (c cluster) revokeNew(name string) (serial string) {
	serial = Serial(must(c.Issue(c.signer(), Leaf{Name: name, Key: must(NewKey()).Public(), Expires: never}, today)))
	c.Revoke(serial, c.Clients[serial])
	return serial
}

func clusterWith(ca *Signer) cluster {
	first, seal := newMachine("a", "a")
	return cluster{must(New(first, ca)), map[string]*age.X25519Identity{first.ID(): seal}}
}

func TestExcerptOfEachKindOfKey(t *testing.T) {
	_, edwards, err := ed25519.GenerateKey(rand.Reader)
	assert.OK(t, err)
	keys := []crypto.Signer{must(NewKey()), edwards, must(rsa.GenerateKey(rand.Reader, 1024))}
	for _, size := range []mldsa.Parameters{mldsa.MLDSA44(), mldsa.MLDSA65(), mldsa.MLDSA87()} {
		keys = append(keys, must(mldsa.GenerateKey(size)))
	}
	for _, key := range keys {
		ca := must(SignerOf([][]byte{testcert.Root("corp", testcert.Key(key)).Raw}, key))
		old, next := clusterWith(ca), clusterWith(ca)
		serial := old.revokeNew("alice")
		if next.Heed(old.published()); !next.Clients[serial].Revoked || len(next.Machines) != 1 {
			t.Errorf("with %T the record is %s", key, next.Encode())
		}
		changed := bytes.Replace(must(old.Excerpt().Sign(ca)), []byte(serial), []byte("1"), 1)
		if _, err := DecodeExcerpt(changed); err == nil {
			t.Errorf("with %T a changed excerpt is accepted", key)
		}
	}
}

// A copy of a cluster that has only the old CA's key must have no say about the new CA, or about the machines.
func TestExcerptNeedsAuthority(t *testing.T) {
	c := newCluster(t, "a", "b")
	stale, foreign := c.copy(), newCluster(t, "a")
	assert.OK(t, c.Rotate(c.signer()))
	assert.OK(t, stale.Rotate(stale.signer()))
	assert.OK(t, stale.Evict("b"))
	stale.Retire()
	foreign.revokeNew("alice")
	before := c.Encode()
	if c.Heed(foreign.published()); c.Encode() != before {
		t.Error("the excerpt of another cluster has changed the record")
	}
	newest := c.NewestCA()
	c.Heed(stale.published())
	if len(c.CAs) != 2 || c.NewestCA() != newest || c.Stranded() || len(c.Staying()) != 2 || c.MissingCA(stale.published()) != nil {
		t.Errorf("the record is %s", c.Encode())
	}
}

// A client's certificate is signed by the CA, like that of a successor.
func TestClientIsNoSuccessor(t *testing.T) {
	c, own := newCluster(t, "a"), must(NewSigner())
	client := must(c.Issue(c.signer(), Leaf{Name: own.Cert.Subject.CommonName, Key: own.Key.Public(), Expires: never}, today))
	e := &Excerpt{facts: facts{Version: excerptVersion, CA: own.Cert.Raw, Links: [][]byte{client.Raw}}}
	if c.Heed([]*Excerpt{must(DecodeExcerpt(must(e.Sign(own))))}); c.Stranded() {
		t.Error("a client has retired the CA")
	}
}

// The links of a rotation are public, and lead from a client's certificate to the old CA too.
func TestClientCannotSignAnExcerpt(t *testing.T) {
	c, key := newCluster(t, "a"), must(NewKey())
	assert.OK(t, c.Rotate(c.signer()))
	client := must(c.Issue(c.signer(), Leaf{Name: "alice", Key: key.Public(), Expires: never}, today))
	e := &Excerpt{facts: facts{Version: excerptVersion, CA: client.Raw, Links: c.Excerpt().Links}}
	c.Heed([]*Excerpt{must(DecodeExcerpt(must(e.Sign(&Signer{Cert: client, Key: key}))))})
	assert.Equal(t, len(c.TrustedCAs()), 2)
}

func TestRecordThatRefusesNothingHasNoExcerpt(t *testing.T) {
	for _, c := range []cluster{newCluster(t, "a", "b"), clusterWith(operatorCA(operatorCA(nil)))} {
		c.issue("alice", day)
		assert.Equal(t, c.Excerpt(), nil)
	}
}

// A copy that has missed rotations keeps its CA until that is retired. It is stranded then.
func TestOldCopyLearnsOfRotations(t *testing.T) {
	c := newCluster(t, "a")
	c.revokeNew("alice")
	old := c.copy()
	assert.OK(t, c.Rotate(c.signer()))
	first := c.published()[0]
	assert.OK(t, c.Rotate(c.signer()))
	second := c.published()[0]
	for _, excerpts := range [][]*Excerpt{{first, second}, {second, first}} {
		assert.Equal(t, old.MissingCA(excerpts).Equal(c.signer().Cert), true)
	}
	c.Retire()
	retired := c.published()[0]
	all := []*Excerpt{first, second, retired}
	assert.Equal(t, slices.Equal(old.Lacks(all), all[2:]), true)
	old.Heed(all[:2])
	assert.Equal(t, old.Stranded(), false)
	old.Heed(all)
	assert.Equal(t, old.Stranded(), true)
	assert.Equal(t, len(old.Lacks(all)), 0)
}

func TestExcerptOfAnotherClusterIsNotRedundant(t *testing.T) {
	c, other := newCluster(t, "a"), newCluster(t, "a")
	c.revokeNew("alice")
	other.revokeNew("bob")
	assert.Equal(t, c.Excerpt().Covers(other.Excerpt()), false)
}

func TestDecodeExcerptRefuses(t *testing.T) {
	ca := must(NewSigner())
	signed := func(f facts) []byte { return must((&Excerpt{facts: f}).Sign(ca)) }
	for _, c := range []struct {
		text []byte
		want string
	}{
		{[]byte("damaged"), "not JSON"},
		{signed(facts{Version: excerptVersion + 1, CA: ca.Cert.Raw}), "known version"},
		{signed(facts{Version: excerptVersion, CA: []byte("damaged")}), "malformed certificate"},
	} {
		_, err := DecodeExcerpt(c.text)
		assert.Fails(t, err, c.want)
	}
}

func TestExcerptKeepsTheList(t *testing.T) {
	c := newCluster(t, "a", "b")
	old := c.copy()
	assert.OK(t, c.add("c", "c"))
	assert.OK(t, c.Evict("a"))
	first := c.published()
	assert.OK(t, c.Evict("b"))
	if old.Heed(c.published()); len(old.Staying()) != 2 {
		t.Errorf("only %s would stay", Names(old.Staying()))
	}
	if old.Heed(first); Names(old.List()) != "b, a" || Names(old.Leaving()) != "a" {
		t.Errorf("the list is %s, and %s is leaving", Names(old.List()), Names(old.Leaving()))
	}
}

// After the loss of all machines the new record lacks the old CAs and machines. The old excerpt must then stay.
func TestExcerptCovers(t *testing.T) {
	c := newCluster(t, "a", "b")
	var earlier []*Excerpt
	for i, step := range []func(){
		func() { c.revokeNew("alice") }, func() { assert.OK(t, c.Evict("b")); c.Advance(c.Leaving()[0].ID(), Evicted) },
		func() { assert.OK(t, c.Rotate(c.signer())) }, c.Retire, func() { c.revokeNew("bob") },
	} {
		step()
		for j, e := range earlier {
			if !c.Excerpt().Covers(e) || c.Excerpt().ID() == e.ID() {
				t.Errorf("the excerpt %d does not replace %d", i, j)
			}
		}
		earlier = append(earlier, c.published()...)
	}
	next := clusterWith(c.signer())
	if next.Heed(earlier); next.Stranded() || next.Excerpt().Covers(c.Excerpt()) || earlier[0].Covers(earlier[1]) || earlier[3].Covers(earlier[4]) {
		t.Error("an excerpt covers one that says more")
	}
}

func FuzzDecodeExcerpt(f *testing.F) {
	c := clusterWith(must(NewSigner()))
	c.revokeNew("alice")
	f.Add(must(c.Excerpt().Sign(c.signer())))
	f.Fuzz(func(t *testing.T, text []byte) {
		if e, err := DecodeExcerpt(text); err == nil {
			r := c.Clone()
			r.Heed([]*Excerpt{e})
			must(Decode(r.Encode()))
		}
	})
}

func TestLacksOlderCA(t *testing.T) {
	c, other := newCluster(t, "a"), newCluster(t, "a")
	c.revokeNew("alice") // a record that refuses nothing has no excerpt
	other.revokeNew("bob")
	assert.OK(t, c.Rotate(c.signer()))
	rotating, foreign := c.published()[0], other.published()[0]
	assert.Equal(t, c.LacksOlderCA([]*Excerpt{rotating}), false)
	c.Retire()
	assert.Equal(t, c.LacksOlderCA(nil), false)
	assert.Equal(t, c.LacksOlderCA([]*Excerpt{foreign, rotating}), true)
	assert.Equal(t, c.LacksOlderCA([]*Excerpt{c.published()[0], rotating}), false)
}

// A CA whose key a machine cannot receive would leave that machine unable to sign.
func TestUnsealableKeyIsAnError(t *testing.T) {
	const zeroKey = "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z"
	//lint:ignore SA1019 version 1 of the record of trust has X25519 keys
	must(age.ParseX25519Recipient(zeroKey)) // only the encryption fails
	for _, recipient := range []string{"no recipient", zeroKey} {
		c := newCluster(t, "a", "b")
		ca, id := c.signer(), c.id("b")
		deaf := c.Machines[id]
		deaf.Recipient = recipient
		c.Machines[id] = deaf
		assert.Fails(t, c.Rotate(ca), "seal the CA's key for b")
	}
}
