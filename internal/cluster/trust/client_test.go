package trust

import (
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
)

const day = 24 * time.Hour

func TestClientNames(t *testing.T) {
	for name, valid := range map[string]bool{
		"a": true, "kube-apiserver": true, "müller": true, strings.Repeat("ü", 64): true,
		"": false, strings.Repeat("a", 65): false, "two words": false, "line\n": false, "bell\a": false, "\xff": false,
	} {
		if err := CheckClientName(name); (err == nil) != valid {
			t.Errorf("the name %q: %v", name, err)
		}
	}
}

func TestAdmitClient(t *testing.T) {
	c := newCluster(t, "a", "b")
	first := c.signer()
	admit := func(cert *x509.Certificate, cas ...*Signer) string {
		var chains [][]*x509.Certificate
		for _, ca := range cas {
			chains = append(chains, []*x509.Certificate{cert, ca.Cert})
		}
		id, err := c.AdmitClient(chains)
		if err != nil {
			return err.Error()
		}
		return id
	}
	machine := func(name string) *x509.Certificate {
		key := must(x509.ParseCertificate(c.Machines[c.id(name)].Cert)).PublicKey
		return must(first.Sign(Leaf{Name: name, Key: key, Expires: never}))
	}
	app, revoked, a, b := c.issue("app", day), c.issue("revoked", day), machine("a"), machine("b")
	c.Revoke(Serial(revoked), c.Clients[Serial(revoked)])
	assert.Equal(t, admit(app, first), first.ID())
	assert.Equal(t, admit(revoked, first), ErrRevoked.Error())
	assert.Equal(t, admit(app, must(NewSigner())), ErrRetired.Error())
	assert.Equal(t, admit(a), ErrRetired.Error())
	assert.Equal(t, admit(a, must(NewSigner())), ErrRetired.Error())

	assert.OK(t, c.Evict("b"))
	assert.Equal(t, admit(b, first), first.ID()) // it is still leaving
	assert.Fails(t, c.Rotate(first), "still leaving")
	c.Advance(c.id("b"), Evicted)
	assert.Equal(t, admit(b, first), ErrEvicted.Error())

	assert.Equal(t, c.Rotating(), false)
	assert.OK(t, c.Rotate(first))
	second := c.signer()
	assert.Equal(t, c.Rotating(), true)
	assert.Equal(t, admit(app, first), first.ID())
	assert.Equal(t, admit(app, first, second), second.ID())
	c.Retire()
	assert.Equal(t, c.Rotating(), false)
	assert.Equal(t, admit(app, first), ErrRetired.Error())

	// A backup has retired the newest CA too. Only an active machine's own commands still work.
	ca := c.CAs[second.ID()]
	ca.Retired = true
	c.CAs[second.ID()] = ca
	assert.Equal(t, admit(a, second), second.ID())
	assert.Equal(t, admit(b, second), ErrRetired.Error())
	assert.Equal(t, admit(app, second), ErrRetired.Error())
	assert.Equal(t, admit(a), ErrRetired.Error())
	_, err := c.Issue(second, Leaf{}, today)
	assert.Fails(t, err, "only a retired CA")
}

// An excerpt has no client's name, so a record that has heeded one knows less than the original.
func TestMergeKeepsTheNameOfARevokedClient(t *testing.T) {
	c := newCluster(t, "a")
	old := c.copy()
	serial := c.revokeNew("alice")
	old.Heed(c.published())
	for _, merged := range []*Record{must(c.Merge(old.Record)), must(old.Merge(c.Record))} {
		assert.Equal(t, merged.Clients[serial], c.Clients[serial])
	}
}

func TestIssueLimits(t *testing.T) {
	c := newCluster(t, "a")
	for i := range maxClients - 1 {
		c.Clients[fmt.Sprint("own", i)] = Client{CA: c.NewestCA()}
	}
	c.Clients["of another CA"] = Client{CA: "other"}
	c.issue("last", day)
	_, err := c.Issue(c.signer(), Leaf{}, today)
	assert.Fails(t, err, "which is the limit")

	ca := operatorCA(nil, func(c *x509.Certificate) { c.NotAfter = today.Add(day) })
	c = clusterWith(ca)
	assert.Equal(t, c.issue("app", 9*day).NotAfter, today.Add(day))
	_, err = c.Issue(ca, Leaf{Name: "app", Key: must(NewKey()).Public(), Expires: never}, today.Add(2*day))
	assert.Fails(t, err, "expired on")
	_, err = c.Issue(ca, Leaf{Name: "without a key"}, today)
	assert.Fails(t, err, "sign the certificate of without a key")
	assert.Equal(t, len(c.Clients), 1)
}

func TestSucceeded(t *testing.T) {
	c := newCluster(t, "a")
	issue := func(name string, lifetime time.Duration) Client { return c.Clients[Serial(c.issue(name, lifetime))] }
	old := issue("app", 9*day)
	issue("other", 20*day)
	issue("app", day)
	longer := c.issue("app", 20*day)
	assert.Equal(t, c.Succeeded(old), true)
	c.Revoke(Serial(longer), c.Clients[Serial(longer)])
	assert.Equal(t, c.Succeeded(old), false)

	issue("app", 30*day)
	assert.OK(t, c.Rotate(c.signer()))
	assert.Equal(t, c.Succeeded(old), false) // only the newest CA counts
	issue("app", day)
	assert.Equal(t, c.Succeeded(old), true)
}

func TestEnding(t *testing.T) {
	for _, c := range []struct {
		lifetime, left time.Duration
		want           string
	}{
		{365 * day, 30 * day, ""}, {365 * day, 29 * day, "expires in 29 days"},
		{10 * day, 2 * day, ""}, {10 * day, 5 * time.Hour, "expires in 5"},
		{day, 0, "has expired"}, {day, -30 * day, "has expired"}, {day, -31 * day, ""},
	} {
		client := Client{Issued: today.Add(c.left - c.lifetime), Expires: today.Add(c.left)}
		if got := client.Ending(today); !strings.HasPrefix(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("with %v of %v left: got %q, want %q", c.left, c.lifetime, got, c.want)
		}
		client.Revoked = true
		assert.Equal(t, client.Ending(today), "")
	}
}
