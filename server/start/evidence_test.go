package start

import (
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

func TestEvidenceHasNoAdvice(t *testing.T) {
	for want, err := range map[string]error{
		"the log is damaged: keelson.db: the head row is missing":                    fmt.Errorf("%w: keelson.db: the head row is missing. Run keelson repair", drivers.ErrCorrupt),
		"the database belongs to a member of a cluster, but its Raft log is missing": ErrNoRaft,
		"open: member 7 has already been bootstrapped, but its data is not here":     fmt.Errorf("open: member 7 %w", ErrBootstrapped),
	} {
		if got := (&Transition{To: Damaged, Why: err.Error()}).Evidence(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
