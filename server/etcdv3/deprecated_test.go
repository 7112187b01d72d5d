package etcdv3

import "testing"

func TestFormerOptionNames(t *testing.T) {
	finder := new(struct{ LeaderFinder })
	if New(Options{Lead: finder}).opts.LeaderFinder != finder {
		t.Error("the server does not use Options.Lead")
	}
}
