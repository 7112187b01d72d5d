//go:build released

package shared

import (
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// A released server refuses requests after a loss of writes that this version has noticed. It goes on when the loss is accepted.
func TestVersionsWithLostWrites(t *testing.T) {
	t.Parallel()
	s := setback{t, pg.RunService(t)}
	old := s.start(*released, s.db.URL())
	witness := s.lose(s.db.Fork, func() { s.ok(old.Kill()) })
	s.awaitRefusal(witness)
	started := make(chan error, 1)
	go func() { started <- old.Start(t.Context()) }()
	s.awaitCondition(old, 1)
	s.keelson("datastore", "accept", "--datastore="+s.db.URL())
	s.ok(await.Value(t, "the start", started))
	if got := []int64{s.mustPut(old), s.mustPut(witness)}; got[0] <= 5 || got[1] != got[0]+1 {
		t.Errorf("the revisions are %v", got)
	}
}
