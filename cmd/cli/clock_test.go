package cli

import (
	"bytes"
	"crypto/x509"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// board is a machine whose clock has no battery. It runs a server and the commands.
type board struct {
	t       *testing.T
	members nt.Members
	flags   []string
	offset  atomic.Int64
	node    *nt.Node
	stop    func()
}

func newBoard(t *testing.T, flags ...string) *board {
	b := &board{t: t, members: nt.NewMembers(t, 1), flags: flags, stop: func() {}}
	b.members.Machine.Clock = b
	return b
}

var unsetClock = time.Unix(20, 0)

func (b *board) Now() time.Time { return time.Now().Add(time.Duration(b.offset.Load())) }

func (b *board) setClock() { b.offset.Store(0) }

func (b *board) boot(clock time.Time) {
	b.stop()
	b.offset.Store(int64(time.Until(clock)))
	b.node, b.stop = b.members.StartOne(b.t, 0, b.flags...)
	nt.AwaitReady(b.t, b.node)
}

// want runs a command, and checks its exit code and a part of its output. Two seconds pass afterwards.
func (b *board) want(args string, code int, text string) string {
	b.t.Helper()
	var stdout, stderr bytes.Buffer
	got := Run(b.t.Context(), &command.Program{
		Args: strings.Fields(args), Environ: []string{"ETCDCTL_ENDPOINTS=" + b.members.Clients[0]},
		Stdout: &stdout, Stderr: &stderr, Machine: b.members.Machine,
	})
	all := stdout.String() + stderr.String()
	if got != code || !strings.Contains(all, text) {
		b.t.Errorf("%s: got code %d, want %d and %q in:\n%s", args, got, code, text, all)
	}
	time.Sleep(2 * time.Second)
	return all
}

// deleteAndBoot deletes a key, boots with a wrong clock, writes, and corrects the clock. It returns a time before the deletion.
func (b *board) deleteAndBoot(clock time.Time) (before string) {
	b.boot(time.Now())
	b.want("put /app/a precious", 0, "")
	before = time.Now().Format(time.RFC3339)
	time.Sleep(time.Second)
	b.want("del /app/a", 0, "")
	b.boot(clock)
	b.want("put /other 1", 0, "")
	b.setClock()
	return before
}

func TestBoardUndoesAfterABootIn1970(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		place := t.TempDir()
		b := newBoard(t, "--history-retention=1h", "--backup-continuous=1s", "--backup-to="+place)
		before := b.deleteAndBoot(unsetClock)
		nt.AwaitBackup(t, place, 4)
		b.want("history /app/ --since "+before, 0, "/app/a")
		b.want("history /app/ --since "+before+" --from "+place, 0, "/app/a")
		b.want("rewind /app/ --apply --to "+before, 0, "")
		b.want("get /app/a", 0, "precious")
	})
}

func TestBoardRefusesATimeInDoubt(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		place := t.TempDir()
		b := newBoard(t, "--history-retention=1h", "--backup-continuous=1s", "--backup-to="+place)
		before := b.deleteAndBoot(time.Now().Add(-30 * time.Minute))
		nt.AwaitBackup(t, place, 4)
		b.want("history /app/ --since "+before, 1, "candidates are 2 to 4")
		b.want("history /app/ --since "+before+" --from "+place, 1, "clock was set back")
		b.want("rewind /app/ --apply --to "+before, 1, "candidates are 2 to 4")
		time.Sleep(5 * time.Minute)
		b.want("reclaim", 0, "")
		assert.Equal(t, b.node.Data.Index().Compact, 3) // revision 4 has an unknown age
	})
}

func TestBoardCompactsAcrossShortRuns(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b := newBoard(t, "--auto-compaction-retention=1m")
		for range 4 {
			b.boot(unsetClock)
			b.want("put k v", 0, "")
			b.setClock()
			for range 14 {
				b.want("put k v", 0, "")
			}
		}
		if ix := b.node.Data.Index(); ix.Compact <= 1 || ix.Compact > ix.Rev-30 {
			t.Errorf("compacted at revision %d of %d, with 30 revisions a minute", ix.Compact, ix.Rev)
		}
	})
}

func TestBoardKnowsItsUptime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b := newBoard(t)
		b.boot(unsetClock)
		b.setClock()
		o, err := usagepb.NewUsageClient(b.node.Client(t)).Overview(t.Context(), new(usagepb.OverviewRequest))
		assert.OK(t, err)
		if up := time.Since(time.UnixMilli(o.GetResponder().GetStartedUnixMs())); up.Abs() > time.Minute {
			t.Errorf("the server claims to be up for %v", up)
		}
	})
}

// The years between two snapshots are not their usual interval.
func TestBoardNoticesOldSnapshots(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b, place := newBoard(t), t.TempDir()
		for _, clock := range []time.Time{unsetClock, time.Now().AddDate(0, -1, 0)} {
			b.boot(clock)
			b.want("backup --backup-to "+place, 0, "")
			b.want("put k v", 0, "")
		}
		b.setClock()
		b.want("backup verify --snapshots-only --from "+place+" --endpoints "+b.members.Clients[0], 1, "is not of the last 48h")
	})
}

func TestBoardNamesItsNewestSnapshot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		place, newest := t.TempDir(), destination.Snapshot{Cluster: 1, Revision: 9, Time: unsetClock}
		for _, b := range []destination.Snapshot{newest, {Cluster: 1, Revision: 5, Time: time.Now()}} {
			assert.OK(t, os.WriteFile(filepath.Join(place, b.Name()), []byte("data"), 0o600))
		}
		opts, err := nt.NewMembers(t, 1).Options(0, config.ClusterStateNew, nt.RestoreIfEmptyFlags(place)...)
		assert.OK(t, err)
		nt.Begin(t, opts).Waits(t, newest.Name())
	})
}

func TestBoardReportsACertificateOfTheFuture(t *testing.T) {
	cert := &x509.Certificate{NotBefore: time.Now().AddDate(50, 0, 0), NotAfter: time.Now().AddDate(51, 0, 0)}
	if got := selfcheck.DescribeExpiry(cert); !strings.Contains(got, "clock") {
		t.Errorf("got %q, want a hint at the clock", got)
	}
}

// A restore with a slow clock begins a timeline that seems to cover the end of the older one.
func TestBoardRefusesATimeThatFitsTwoTimelines(t *testing.T) {
	for _, idle := range []time.Duration{0, 48 * time.Hour} {
		bubble.Test(t, func(t *testing.T) {
			place := t.TempDir()
			b := newBoard(t, "--backup-continuous=1s", "--backup-to="+place)
			b.boot(time.Now().Add(-idle))
			b.want("put /app/a precious", 0, "")
			b.setClock()
			before := time.Now().Format(time.RFC3339)
			time.Sleep(time.Second)
			b.want("del /app/a", 0, "")
			nt.AwaitBackup(t, place, 3)
			b.stop()

			dir := filepath.Join(t.TempDir(), "restored")
			b = newBoard(t, append(b.flags, "--data-dir="+dir)...)
			b.offset.Store(int64(-30 * time.Minute))
			b.want("restore --from "+place+" --data-dir "+dir, 0, "")
			b.boot(b.Now())
			b.want("put /other 1", 0, "")
			b.setClock()
			b.want("put /other 2", 0, "")
			nt.AwaitBackup(t, place, b.node.Data.Index().Rev)
			b.want("rewind /app/ --apply --from "+place+" --to "+before, 1, "revision 2 (")
		})
	}
}
