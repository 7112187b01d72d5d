// Package drivertest tests the contract of package drivers. Every driver must pass Run, also with the race detector.
//
//	func TestContract(t *testing.T) {
//		drivertest.Run(t, drivertest.Harness{New: …, Open: …, Doubt: …})
//	}
//
// After each test, the log must hold exactly the acknowledged entries, before and after it is reopened. All read methods must
// agree. If the driver has a Check method, Check must report no problem.
//
// No test depends on timing. Kills and concurrent scrubs happen at random moments, and a correct driver always passes.
// With go test -short the suite kills fewer processes, and its largest batch is smaller.
// The random data has a fixed seed. The variable TEST_SEED selects another one.
package drivertest

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"testing"
	"time"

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

// RemoteHarness connects the suite to a shared log in a database that can fail over. Its logs must have the method Claim too, as
// postgres.Log has it.
type RemoteHarness struct {
	Harness
	// Fork makes a standby with the present state of a place. failOver promotes it, and ends all connections.
	Fork func(t *testing.T, place string) (failOver func())
}

type claimer interface {
	Claim(ctx context.Context, self drivers.Server, ended drivers.BatchID) ([]drivers.Server, error)
}

// RunRemote tests what servers rely on if their log is on another machine. It does not repeat the cases of Run.
func RunRemote(t *testing.T, h RemoteHarness) {
	runCases(t, h.Harness, []testCase{
		{"Claim", testClaim},
		{"StalledHolder", testStalledHolder},
		{"FailoverLosesCommits", func(f *fixture) { testFailoverLosesCommits(f, h) }},
	})
}

// Claim takes an ID only from a process that the caller knows to have ended.
func testClaim(f *fixture) {
	first, second := drivers.Server{ID: 1, Instance: drivers.BatchID{1}}, drivers.Server{ID: 1, Instance: drivers.BatchID{2}}
	for _, step := range []struct{ self, ended, want drivers.Server }{
		{self: first, want: first},
		{self: second, want: first},
		{self: first, want: first},
		{self: second, ended: first, want: second},
		{self: first, want: second},
	} {
		step.self.Info = []byte("info")
		got, err := f.l.(claimer).Claim(f.Context(), step.self, step.ended.Instance)
		if err != nil || len(got) != 1 || got[0].Instance != step.want.Instance {
			f.Fatalf("the claim of %v returns %v, %v; want %v", step.self, got, err, step.want)
		}
	}
}

// A server that stops in its turn holds the others up only for a while. Its append must not land afterwards.
func testStalledHolder(f *fixture) {
	f.grow(2, 3)
	l, other, before := f.shared(f.l), f.second(), f.want.end()
	turn, err := l.Hold(f.Context())
	if err != nil {
		f.Fatal(err)
	}
	defer turn.Release()
	f.appendTo(other, f.batch(2, 10))
	if err := l.Append(f.Context(), before, f.batch(1, 10)); err == nil {
		f.Error("an append has succeeded in a turn that had expired")
	}
	f.compare()
	f.grow(1, 3)
}

// A promoted standby lacks a batch and a scrub. Another batch then takes the same positions.
func testFailoverLosesCommits(f *fixture, h RemoteHarness) {
	f.grow(4, 3)
	l, kept := f.shared(f.l), f.want.end()
	gone := drivers.Server{ID: 1, Instance: drivers.BatchID{1}, Info: []byte("info")}
	if _, err := l.Announce(f.Context(), gone); err != nil {
		f.Fatal(err)
	}
	failOver := h.Fork(f.T, f.place)
	epoch, lost := l.Epoch(), f.batch(2, 10)
	f.wantError("append", l.Append(f.Context(), kept, lost), nil)
	f.wantError("scrub", l.ScrubIn(f.Context(), epoch, []int64{1}), nil)
	seen := drivers.End{Position: kept.Position + 2, Batch: lost.ID}
	failOver()

	// The driver may answer from its cache until it has read the new end.
	for _, err := l.ReadIndex(f.Context()); err != nil && f.Context().Err() == nil; _, err = l.ReadIndex(f.Context()) {
		time.Sleep(10 * time.Millisecond)
	}
	f.compare() // the scrubbed entry is back
	noBatch := func(*drivers.Batch) error { return errEnough }
	f.wantError("follow beyond the end", l.Follow(f.Context(), seen, noBatch), drivers.ErrDiverged)
	other := f.second()
	f.appendTo(other, f.batch(2, 10))
	f.compare()
	f.wantError("follow after another batch", l.Follow(f.Context(), seen, noBatch), drivers.ErrDiverged)
	if l.Append(f.Context(), seen, f.batch(1, 10)) == nil {
		f.Error("an append has followed a lost batch")
	}
	f.compare()

	if _, _, err := load(f.Context(), l, false); err != nil || l.Epoch() == epoch {
		f.Errorf("the epoch is %d before and after the failover (%v)", epoch, err)
	}
	f.wantError("scrub in the old epoch", l.ScrubIn(f.Context(), epoch, []int64{2}), drivers.ErrEpoch)
	f.wantError("scrub in the new epoch", l.ScrubIn(f.Context(), l.Epoch(), []int64{1}), nil)
	f.want.scrub([]int64{1})

	servers, err := other.Announce(f.Context(), drivers.Server{ID: 2, Instance: drivers.BatchID{2}, Info: []byte("info")})
	if err != nil || slices.ContainsFunc(servers, func(s drivers.Server) bool { return s.ID == gone.ID }) {
		f.Errorf("the servers are %v (%v), although the failover has emptied their list", servers, err)
	}
}
