package drivertest

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// Log is a log that can be closed.
type Log interface {
	drivers.Log
	io.Closer
}

// Harness connects the suite to a driver.
type Harness struct {
	// New creates a place for an empty log, such as a directory or a schema. The place is removed when the test ends.
	New func(t *testing.T) (place string)

	// Open opens the log at a place, and starts the log's background work. Close must stop that work.
	// If Durable is set, the child processes of the crash test also call Open.
	Open func(place string) (Log, error)

	// Doubt makes the next Append or Scrub return ErrUncertain. The suite calls Append or Scrub immediately after Doubt.
	Doubt func(t *testing.T, l Log, d Doubt)

	// Doubts lists the kinds of unknown outcome that the driver can produce. Nil means all kinds.
	Doubts []Doubt

	// Shared is set if the log is a drivers.Shared. Otherwise a second Open of one place must fail with ErrLocked.
	Shared bool

	// Durable is set if the log's data survives the end of the process.
	Durable bool

	// Lazy is set if the log is a Saver, and a crash may lose unsaved changes.
	Lazy bool

	// ScrubsReturn is set if a crash may undo the last scrubs.
	ScrubsReturn bool
}

// Saver is a log that writes its changes to disk on request.
type Saver interface {
	Save(ctx context.Context) error
}

// Doubt describes a write that returns ErrUncertain, and what really happens to that write.
type Doubt struct {
	// Scrub is set if the write is a Scrub, not an Append.
	Scrub bool
	// Done is set if the write takes effect despite the error. The next ReadIndex must then show the write.
	Done bool
}

// Run tests the contract. The test function must call Run before doing other work, because the crash test reruns that function in
// child processes.
func Run(t *testing.T, h Harness) {
	if place := os.Getenv(childEnv); place != "" {
		child(t, h, place)
		return
	}
	runCases(t, h, []testCase{
		{"Empty", testEmpty},
		{"RoundTrip", testRoundTrip},
		{"HugeBatch", testHugeBatch},
		{"BadBatch", testBadBatch},
		{"Conflict", testConflict},
		{"ConflictOverHoles", testConflictOverHoles},
		{"ByteOwnership", testByteOwnership},
		{"EndedContext", testEndedContext},
		{"Closed", testClosed},
		{"SecondOpen", testSecondOpen},
		{"ScanBounds", testScanBounds},
		{"ScanCallback", testScanCallback},
		{"ScanDuringScrub", testScanDuringScrub},
		{"Values", testValues},
		{"Scrub", testScrub},
		{"ScrubRefused", testScrubRefused},
		{"FollowFromEverywhere", testFollowFromEverywhere},
		{"FollowCallback", testFollowCallback},
		{"FollowDuringAppends", testFollowDuringAppends},
		{"FollowBelowTheMark", testFollowBelowTheMark},
		{"FollowOvertaken", testFollowOvertaken},
		{"FollowDiverged", testFollowDiverged},
		{"Together", testTogether},
		{"Competition", testCompetition},
		{"Defragment", testDefragment},
	})
	for _, d := range []Doubt{{}, {Done: true}, {Scrub: true}, {Scrub: true, Done: true}} {
		if h.Doubts != nil && !slices.Contains(h.Doubts, d) {
			continue
		}
		t.Run(fmt.Sprintf("Doubt/scrub=%t,done=%t", d.Scrub, d.Done), func(t *testing.T) {
			f := newFixture(t, h)
			if d.Scrub {
				testDoubtfulScrub(f, d)
			} else {
				testDoubt(f, d)
			}
			f.finish()
		})
	}
	if h.Shared {
		runShared(t, h)
	}
	if h.Durable {
		t.Run("Crash", func(t *testing.T) { testCrash(t, h) })
	}
}

type testCase struct {
	name string
	run  func(*fixture)
}

// runCases runs each case on a new log, and checks that log afterwards.
func runCases(t *testing.T, h Harness, cases []testCase) {
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			f := newFixture(t, h)
			c.run(f)
			f.finish()
		})
	}
}
