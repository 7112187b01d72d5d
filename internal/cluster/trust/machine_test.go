package trust

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func at(host string) Address {
	return Address{ClientURL: "https://" + host + ":2379", PeerURL: "https://" + host + ":2380"}
}

func TestMove(t *testing.T) {
	c := newCluster(t, "a", "b")
	a := func() Machine { return c.Machines[c.id("a")] }
	assert.OK(t, c.Move(a().ID(), at("a")))
	assert.Equal(t, a().Moves, 0) // each start calls Move, and must not change the record
	before := c.Clone()
	assert.OK(t, c.Move(a().ID(), at("new")))
	assert.Equal(t, a().Address, at("new"))
	assert.Equal(t, a().Moves, 1)
	assert.Equal(t, before.Machines[a().ID()].merge(a()).Address, at("new"))
	assert.Equal(t, a().merge(before.Machines[a().ID()]).Address, at("new"))

	assert.Fails(t, c.Move(a().ID(), at("b")), "belongs to the machine b. Put new back")
	assert.Fails(t, c.Move(a().ID(), at("B")), "belongs to the machine b. Put new back")
	assert.Fails(t, c.Move(a().ID(), Address{ClientURL: "https://a:1", PeerURL: "http://a:2"}), "is no address")
	withoutPeers := Address{ClientURL: "https://new:2379"}
	assert.Fails(t, c.Move(a().ID(), withoutPeers), "would begin one of its own")
	assert.Equal(t, a().Address, at("new"))

	c = newCluster(t, "a")
	assert.OK(t, c.Move(a().ID(), withoutPeers), c.Move(a().ID(), at("a")))
}

// A machine may move, lose that change with an old copy of its directory, and move elsewhere.
func TestCopiesAgreeAfterTwoMoves(t *testing.T) {
	c := newCluster(t, "a")
	old := c.copy()
	assert.OK(t, c.Move(c.id("a"), at("x")), old.Move(c.id("a"), at("y")))
	assert.Equal(t, must(c.Merge(old.Record)).Encode(), must(old.Merge(c.Record)).Encode())
}

func TestAddresses(t *testing.T) {
	for address, valid := range map[Address]bool{
		at("a"): true, at("[::1]"): true, {ClientURL: "https://a:2379"}: true,
		{}: false, {ClientURL: "a:2379"}: false, {ClientURL: "https://a:2379/"}: false, {ClientURL: "https://a:1,b=https://b:1"}: false,
		{ClientURL: "https://a:2379", PeerURL: "https://a"}: false,
		at(strings.Repeat("a", maxAddress-len(":2380"))):    true, at(strings.Repeat("a", maxAddress+1-len(":2380"))): false,
	} {
		if err := address.Check(); (err == nil) != valid {
			t.Errorf("%+v: %v", address, err)
		}
	}
	assert.Equal(t, at("[::1]").ClientHost(), "::1")
	assert.Equal(t, at("a").ForMachines(), "a:2380")
}

func TestAddRefuses(t *testing.T) {
	c := newCluster(t, "a", "b")
	assert.Fails(t, c.Add(c.Machines[c.id("a")]), "in the cluster's record already")
	assert.Fails(t, c.add("-c", "c"), "cannot be the name")
	assert.Fails(t, c.MayAdd("-c", at("c")), "cannot be the name")
	assert.Fails(t, c.MayAdd("c", at("0.0.0.0")), "is no address")
	assert.Fails(t, c.add("B", "c"), "only in its case")
	assert.Fails(t, c.add("c", "b"), "the machine b has the address")
	stolen, _ := newMachine("c", "c")
	stolen.Recipient = c.Machines[c.id("a")].Recipient
	assert.Fails(t, c.Add(stolen), "wrong key for sealing")
	stolen.Cert = []byte("damaged")
	assert.Fails(t, c.Add(stolen), "wrong certificate")
	_, err := New(stolen, c.signer())
	assert.Fails(t, err, "wrong certificate")

	for i := len(c.List()); i < membership.MaxSize; i++ {
		assert.OK(t, c.add(fmt.Sprint("m", i), fmt.Sprint("m", i)))
	}
	assert.Fails(t, c.add("c", "c"), "which is the limit")
	assert.OK(t, c.add("b", "b")) // a replacement takes no further place
	assert.OK(t, c.Evict("b"))
	assert.Fails(t, c.add("b", "b"), "is leaving")
}

func TestEvict(t *testing.T) {
	c := newCluster(t, "a", "b")
	b := c.id("b")
	list := func(self string) string {
		r := c.MachineList(self)
		return fmt.Sprint(len(r.Peers), " ", r.Staying, " ", r.Evicted)
	}
	assert.Fails(t, c.Evict("c"), `no machine "c". Its machines are: a, b`)
	assert.OK(t, c.Evict("b"), c.Evict("b"))
	assert.Fails(t, c.Evict("a"), "the only machine")
	assert.Equal(t, list(b), "2 1 false")
	c.Advance(b, Evicted)
	assert.Equal(t, list(b), "2 1 true")
	assert.Equal(t, list(c.id("a")), "1 1 false")
	assert.Equal(t, c.Trusts("unknown"), false)

	// A server on Postgres has no member that must be removed first.
	equal, _ := newMachine("equal", "equal")
	equal.PeerURL = ""
	assert.OK(t, c.Add(equal), c.Evict("equal"))
	assert.Equal(t, c.Trusts(equal.ID()), false)
}
