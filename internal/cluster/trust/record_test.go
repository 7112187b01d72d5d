package trust

import (
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

var today = time.Date(2027, 1, 2, 0, 0, 0, 0, time.UTC)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func fails(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got the error %v, want one with %q", err, text)
	}
}

func newMachine(name, host string) (Machine, *age.X25519Identity) {
	//lint:ignore SA1019 version 1 of the record of trust has X25519 keys
	seal := must(age.GenerateX25519Identity())
	return Machine{
		Name: name, Cert: must(PeerCertificate(must(NewKey()), seal.Recipient().String())), Recipient: seal.Recipient().String(),
		Address: Address{ClientURL: "https://" + host + ":2379", PeerURL: "https://" + host + ":2380"},
	}, seal
}

type cluster struct {
	*Record
	seals map[string]*age.X25519Identity // by KeyID
}

func newCluster(t *testing.T, names ...string) cluster {
	first, seal := newMachine(names[0], names[0])
	c := cluster{must(New(first, must(NewSigner()))), map[string]*age.X25519Identity{first.ID(): seal}}
	for _, name := range names[1:] {
		assert.OK(t, c.add(name, name))
	}
	return c
}

// signer returns nil if no active machine has the newest key.
func (c cluster) signer() *Signer {
	for _, m := range c.Staying() {
		if ca, err := c.Unseal(m.ID(), c.seals[m.ID()]); err == nil {
			return ca
		}
	}
	return nil
}

func (c cluster) add(name, host string) error {
	ca := c.signer()
	m, seal := newMachine(name, host)
	c.seals[m.ID()] = seal
	if err := c.Add(m); err != nil || ca == nil {
		return err
	}
	return c.Share(ca)
}

func (c cluster) id(name string) string {
	m, _ := c.Named(name)
	return m.ID()
}

func (c cluster) issue(name string, lifetime time.Duration) *x509.Certificate {
	return must(c.Issue(c.signer(), Leaf{Name: name, Key: must(NewKey()).Public(), Expires: today.Add(lifetime)}, today))
}

// step makes a random change. Some changes are refused.
func (c cluster) step(dice *rand.Rand) {
	name, ca := string(rune('a'+dice.IntN(5))), c.signer()
	if ca == nil {
		return
	}
	switch dice.IntN(8) {
	case 0, 1:
		_ = c.add(name, fmt.Sprint("h", dice.Uint32()))
	case 2:
		_ = c.Evict(name)
	case 3:
		if m, listed := c.Named(name); listed && m.State == Leaving {
			c.Advance(m.ID(), Evicted)
		} else if listed {
			_ = c.Move(m.ID(), Address{ClientURL: fmt.Sprintf("https://h%d:2379", dice.Uint32())})
		}
	case 4:
		c.issue(name, time.Hour)
	case 5:
		for serial, client := range c.Clients {
			if client.Name == name {
				c.Revoke(serial, client)
			}
		}
	case 6:
		_ = c.Rotate(ca)
	case 7:
		c.Retire()
	}
}

func TestCopiesMergeInAnyOrder(t *testing.T) {
	dice := rand.New(rand.NewPCG(testseed.For(t), 0))
	for range 40 {
		origin := newCluster(t, "a", "b", "c")
		copies := []cluster{origin, {origin.Clone(), origin.seals}, {origin.Clone(), origin.seals}}
		for range 20 {
			c := &copies[dice.IntN(3)]
			if c.step(dice); dice.IntN(4) == 0 {
				c.Record = must(c.Merge(copies[dice.IntN(3)].Record))
			}
		}
		x, y, z := copies[0].Record, copies[1].Record, copies[2].Record
		all := must(must(x.Merge(y)).Merge(z))
		for _, other := range []*Record{must(z.Merge(must(y.Merge(x)))), must(must(y.Merge(z)).Merge(x)), must(all.Merge(y)), must(Decode(all.Encode()))} {
			if other.Encode() != all.Encode() {
				t.Fatalf("the order of merges matters:\n%s\n%s", all.Encode(), other.Encode())
			}
		}
		for _, c := range copies {
			checkNothingUndone(t, c.Record, all)
		}
	}
}

func checkNothingUndone(t *testing.T, part, all *Record) {
	t.Helper()
	for id, m := range part.Machines {
		if now, known := all.Machines[id]; !known || now.State < m.State || now.State != Active && all.CAs[all.NewestCA()].Sealed[id] != nil {
			t.Fatalf("the machine %+v has become %+v", m, now)
		}
	}
	for serial, c := range part.Clients {
		if c.Revoked && !all.Clients[serial].Revoked && !all.CAs[c.CA].Retired {
			t.Fatalf("the revocation of %s is undone", c.Name)
		}
	}
	for id, ca := range part.CAs {
		if ca.Retired && slices.Contains(all.TrustedCAs(), id) {
			t.Fatal("a retired CA is trusted again")
		}
	}
}

func TestForeignRecordsDoNotMerge(t *testing.T) {
	if _, err := newCluster(t, "a").Merge(newCluster(t, "a").Record); !errors.Is(err, ErrForeign) {
		t.Fatalf("got %v", err)
	}
}

func TestList(t *testing.T) {
	c := newCluster(t, "a", "b", "c", "d")
	lost := c.id("a")
	assert.OK(t, c.add("a", "elsewhere"))
	assert.OK(t, c.Evict("b"))
	list := c.MachineList(lost)
	if got := Names(c.List()); got != "a, c, d, b" || list.Staying != 3 || !list.Evicted || list.Peers[0].URL != "https://elsewhere:2380" {
		t.Fatalf("got the list %s, and %+v", got, list)
	}
	fails(t, c.add("e", "c"), "the machine c has the address")
	fails(t, c.add("C", "new"), "only in its case")
	fails(t, c.add("b", "new"), "is leaving")
	fails(t, c.add("x=y", "new"), "cannot be the name")
	fails(t, c.add("e", "h,f=https://g"), "no address")
	fails(t, c.Rotate(c.signer()), "still leaving")
	fails(t, newCluster(t, "a").Evict("a"), "only machine")
}

func TestMachineMustNotBeACA(t *testing.T) {
	m, _ := newMachine("b", "b")
	m.Cert = must(NewSigner()).Cert.Raw
	fails(t, newCluster(t, "a").Add(m), "wrong certificate")
}

func TestEvictedMachineGetsNoNewKey(t *testing.T) {
	c := newCluster(t, "a", "b")
	thief := c.id("b")
	c.Advance(thief, Evicted)
	assert.OK(t, c.Rotate(c.signer()))
	for id := range c.Machines {
		if _, err := c.Unseal(id, c.seals[thief]); err == nil {
			t.Fatal("the thief can unseal the new key")
		}
	}
	if c.signer().ID() != c.NewestCA() {
		t.Fatal("the machine that stays lacks the new key")
	}
}

func TestInvitations(t *testing.T) {
	for name, test := range map[string]struct {
		meanwhile func(c cluster, secret []byte) error
		after     time.Duration
		want      string
	}{
		"repeated":     {func(c cluster, s []byte) error { return c.Claim(s, "me", today) }, 59 * time.Minute, ""},
		"used":         {func(c cluster, s []byte) error { return c.Claim(s, "other", today) }, 0, "only once"},
		"expired":      {nil, time.Hour, "has expired"},
		"clock behind": {nil, -time.Hour, "set the clocks"},
		"wrong":        {func(_ cluster, s []byte) error { s[0]++; return nil }, 0, "does not know"},
		"eviction":     {func(c cluster, _ []byte) error { return c.Evict("b") }, 0, "is void"},
		"replacement":  {func(c cluster, _ []byte) error { return c.add("b", "b") }, 0, "is void"},
		"rotation":     {func(c cluster, _ []byte) error { return c.Rotate(c.signer()) }, 0, "is void"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, "a", "b")
			token := must(c.Invite(c.id("b"), today, time.Hour))
			if token.Members[0].Address != "b:2380" {
				t.Fatalf("the token begins with %v", token.Members[0])
			}
			if test.meanwhile != nil {
				assert.OK(t, test.meanwhile(c, token.Secret[:]))
			}
			if err := c.Claim(token.Secret[:], "me", today.Add(test.after)); test.want == "" {
				assert.OK(t, err)
			} else {
				fails(t, err, test.want)
			}
		})
	}
}

func TestInviteLimits(t *testing.T) {
	c := newCluster(t, "a")
	for holds, valid := range map[time.Duration]bool{time.Second - 1: false, time.Second: true, time.Hour: true, time.Hour + 1: false} {
		if _, err := c.Invite(c.id("a"), today, holds); (err == nil) != valid {
			t.Errorf("an invitation for %v: %v", holds, err)
		}
	}
	assert.OK(t, c.Move(c.id("a"), Address{ClientURL: "https://a:2379"}))
	_, err := c.Invite(c.id("a"), today, time.Hour)
	fails(t, err, "cannot have other members")
}

func TestRecordKeepsTheNewestInvitations(t *testing.T) {
	c := newCluster(t, "a")
	var tokens []Token
	for range maxInvitations + 1 {
		tokens = append(tokens, must(c.Invite(c.id("a"), today, time.Hour)))
	}
	assert.Equal(t, c.Claim(tokens[0].Secret[:], "me", today), ErrWrongToken)
	for _, token := range tokens[1:] {
		assert.OK(t, c.Claim(token.Secret[:], "me", today))
	}
}

func TestMergePassesNoInvitationOn(t *testing.T) {
	c := newCluster(t, "a")
	file := c.Clone()
	must(c.Invite(c.id("a"), today, time.Hour))
	if len(must(file.Merge(c.Record)).Invitations) != 0 || len(must(c.Merge(file)).Invitations) != 1 {
		t.Fatal("only the log's copy must have the invitation")
	}
}

func TestOldClientsVerifyNewServers(t *testing.T) {
	c := newCluster(t, "a")
	roots := x509.NewCertPool()
	roots.AddCert(c.signer().Cert)
	for rotations := 1; rotations <= maxChain+1; rotations++ {
		assert.OK(t, c.Rotate(c.signer()))
		c.Retire()
		ca, sent := c.signer(), x509.NewCertPool()
		for _, der := range ca.Chain {
			sent.AddCert(must(x509.ParseCertificate(der)))
		}
		server := must(ca.Sign(Leaf{Name: "a", Key: must(NewKey()).Public(), Hosts: []string{"a"}, Expires: OwnExpiry(today)}))
		for _, now := range []time.Time{today, time.Unix(0, 1)} {
			_, err := server.Verify(x509.VerifyOptions{Roots: roots, Intermediates: sent, DNSName: "a", CurrentTime: now})
			if (err == nil) != (rotations <= maxChain) {
				t.Fatalf("after %d rotations, at %v: %v", rotations, now, err)
			}
		}
	}
}

func TestRenewal(t *testing.T) {
	ca, key, boot := must(NewSigner()), must(NewKey()).Public(), time.Unix(30, 0)
	leaf := func(now time.Time, host string) Leaf {
		return Leaf{Name: "a", Key: key, Hosts: []string{host}, Expires: OwnExpiry(now)}
	}
	for name, test := range map[string]struct {
		made, now time.Time
		host      string
		want      bool
	}{
		"five months":       {today, today.AddDate(0, 5, 0), "10.0.0.1", false},
		"seven months":      {today, today.AddDate(0, 7, 0), "10.0.0.1", true},
		"off for two years": {today, today.AddDate(2, 0, 0), "10.0.0.1", true},
		"boots in 1970":     {today, boot, "10.0.0.1", true},
		"stays in 1970":     {boot, boot.AddDate(1, 0, 0), "10.0.0.1", false},
		"clock is set":      {boot, today, "10.0.0.1", true},
		"clock goes back":   {today, today.AddDate(-3, 0, 0), "10.0.0.1", false},
		"new address":       {today, today, "10.0.0.2", true},
	} {
		if got := ca.Outdated(must(ca.Sign(leaf(test.made, "10.0.0.1"))), leaf(test.now, test.host)); got != test.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
	if !must(NewSigner()).Outdated(must(ca.Sign(leaf(today, "a"))), leaf(today, "a")) {
		t.Error("a certificate of another CA counts as current")
	}
}

func TestCertificateForSomethingElseIsOutdated(t *testing.T) {
	ca := must(NewSigner())
	leaf := Leaf{Name: "a", Key: must(NewKey()).Public(), Hosts: []string{"a"}, Expires: OwnExpiry(today)}
	has := must(ca.Sign(leaf))
	for name, change := range map[string]func(*Leaf){
		"key":  func(l *Leaf) { l.Key = must(NewKey()).Public() },
		"name": func(l *Leaf) { l.Name = "b" },
		"host": func(l *Leaf) { l.Hosts = []string{"b"} },
	} {
		wanted := leaf
		if change(&wanted); !ca.Outdated(has, wanted) {
			t.Errorf("a certificate with another %s counts as current", name)
		}
	}
}

func TestDecodeRefuses(t *testing.T) {
	c := newCluster(t, "a")
	id, ca := c.id("a"), c.CAs[c.NewestCA()]
	renamed, moved := c.Machines[id], c.Machines[id]
	renamed.Name, moved.Address = "x=y", at("0.0.0.0")
	for name, test := range map[string]struct {
		change func(*Record)
		want   string
	}{
		"a later version":    {func(r *Record) { r.Version++ }, "upgrade Keelson"},
		"no version":         {func(r *Record) { r.Version = 0 }, "it lacks"},
		"no machines":        {func(r *Record) { r.Machines = nil }, "it lacks"},
		"no CA":              {func(r *Record) { r.CAs = nil }, "it lacks"},
		"a damaged CA":       {func(r *Record) { r.CAs[Fingerprint(nil)] = Authority{} }, "wrong certificate"},
		"a wrong ID of a CA": {func(r *Record) { r.CAs["other"] = ca }, "wrong certificate"},
		"a bad name":         {func(r *Record) { r.Machines[id] = renamed }, "cannot be the name"},
		"a bad address":      {func(r *Record) { r.Machines[id] = moved }, "is no address"},
	} {
		t.Run(name, func(t *testing.T) {
			r := c.Clone()
			test.change(r)
			_, err := Decode(r.Encode())
			fails(t, err, test.want)
		})
	}
}

func FuzzDecode(f *testing.F) {
	first, _ := newMachine("a", "a")
	f.Add(must(New(first, must(NewSigner()))).Encode())
	f.Add(`{"version":2}`)
	f.Fuzz(func(t *testing.T, text string) {
		r, err := Decode(text)
		if err != nil || r == nil {
			return
		}
		merged := must(r.Merge(r))
		if again := must(merged.Merge(must(Decode(merged.Encode())))); again.Encode() != merged.Encode() {
			t.Fatalf("a record changes when it merges with itself: %s", text)
		}
	})
}

func TestNobodyChangesAnotherMachinesRecipient(t *testing.T) {
	c := newCluster(t, "a", "b")
	victim, _ := c.Named("a")
	thief, _ := c.Named("b")
	victim.Recipient = thief.Recipient
	c.Machines[victim.ID()] = victim
	_, err := Decode(c.Encode())
	fails(t, err, "wrong key for sealing")
}

func TestIntroductions(t *testing.T) {
	var all []Machine
	var r, stale *Record
	var sponsor crypto.Signer
	for i, name := range []string{"a", "b", "c"} { // each enrolls the next
		m, _ := newMachine(name, name)
		key := must(NewKey())
		if m.Cert = must(PeerCertificate(key, m.Recipient)); i == 0 {
			r = must(New(m, must(NewSigner())))
			stale = r.Clone()
		} else {
			assert.OK(t, errors.Join(m.VouchedBy(all[i-1].ID(), sponsor), r.Add(m)))
		}
		all, sponsor = append(all, m), key
	}
	last := all[2].ID()
	chain := r.Introduce(last)
	assert.Equal(t, len(chain), 2)
	stranger, _ := newMachine("x", "x")
	if !stale.Accepts(last, chain) || stale.Accepts(last, chain[:1]) || stale.Accepts(stranger.ID(), chain) {
		t.Fatal("only the whole chain must introduce its own machine")
	}
	assert.OK(t, stale.Add(all[1]))
	if stale.Advance(all[1].ID(), Evicted); stale.Accepts(last, chain) {
		t.Fatal("an evicted machine has introduced another")
	}
}

func TestIntroductionEndsInACircleOfSponsors(t *testing.T) {
	r := &Record{Machines: map[string]Machine{"a": {Sponsor: "b"}, "b": {Sponsor: "a"}}}
	assert.Equal(t, len(r.Introduce("a")), maxVouchers)
}
