package raft

import (
	"bytes"
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func (l *link) SoundRows(ctx context.Context, from uint64, positions []int64) ([]sqlite.Row, error) {
	to := l.fabric.reaches(l.id, from)
	if to == nil {
		return nil, errors.New("cut off")
	}
	return to.SoundRows(ctx, positions)
}

const precious = "replicas=1, and nothing else"

// putPrecious appends the value precious, and returns its position.
func (c *cluster) putPrecious() int64 {
	c.t.Helper()
	batch := newBatch(1, 0)
	batch.Entries[0].Value = []byte(precious)
	var position int64
	await.Until(c.t, "the append", func() bool {
		_, l := c.leader(0)
		b, err := l.ReadIndex(c.t.Context())
		if err != nil || b.End.Batch == batch.ID {
			return err == nil
		}
		position = b.End.Position + 1
		return l.Append(c.t.Context(), b.End, batch) == nil
	})
	return position
}

// forget makes a member save all batches up to end, and move its marker there. Its Raft log then heals none of them.
func (c *cluster) forget(id uint64, end drivers.End) {
	c.t.Helper()
	l := c.log(id)
	await.Until(c.t, "the marker to move", func() bool {
		n := l.node.Load()
		if err := errors.Join(l.saveAll(c.t.Context()), n.do(c.t.Context(), n.cut)); err != nil {
			c.t.Fatal(err)
		}
		snap, _ := n.wal.Snapshot()
		at, _, _ := decodeMarkerData(snap.GetData())
		return at == end
	})
}

// spoil changes a byte of the value precious in a closed member's database.
func (c *cluster) spoil(id uint64) {
	c.t.Helper()
	path := c.options(id).Database.Path
	data, err := os.ReadFile(path)
	if err != nil || !bytes.Contains(data, []byte(precious)) {
		c.t.Fatalf("%s lacks the value: %v", path, err)
	}
	c.write(path, bytes.ReplaceAll(data, []byte("replicas=1"), []byte("replicas=9")))
}

func valueAt(ctx context.Context, l drivers.Log, position int64) (string, error) {
	got := make([][]byte, 1)
	err := l.Values(ctx, []int64{position}, got)
	return string(got[0]), err
}

// stored reads a value from a closed member, without healing.
func (c *cluster) stored(id uint64, position int64) (string, error) {
	c.t.Helper()
	o := c.options(id)
	o.Database.ReadOnly = true
	l, err := Open(c.t.Context(), o)
	if err != nil {
		c.t.Fatal(err)
	}
	defer l.Close()
	return valueAt(c.t.Context(), l, position)
}

func (c *cluster) expectHealed(id uint64, position int64) {
	c.t.Helper()
	l := c.log(id)
	if got, err := valueAt(c.t.Context(), l, position); got != precious || err != nil {
		c.t.Fatalf("member %d reads %q, %v", id, got, err)
	}
	await.Until(c.t, "the row to be written back", func() bool { return l.Integrity().Healed == 1 })
	c.close(id)
	if got, err := c.stored(id, position); got != precious || err != nil {
		c.t.Fatalf("member %d has stored %q, %v", id, got, err)
	}
}

// commitSkipped gives a single server's Raft log a command that expects an earlier end.
func (c *cluster) commitSkipped(after drivers.End) {
	c.t.Helper()
	n, batch, answer := c.log(1).node.Load(), newBatch(1, 10), make(chan error, 1)
	n.work <- func() {
		n.waiters[batch.ID] = answer
		if err := n.rn.Propose(appendCommand(nil, after, batch)); err != nil {
			answer <- err
		}
	}
	if err := n.await(answer); !errors.Is(err, drivers.ErrConflict) {
		c.t.Fatalf("got %v, want a conflict", err)
	}
}

func TestSingleServerHealsFromRaftLog(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.forget(1, c.put(10))
	before := c.put(10)
	position := c.putPrecious()
	// This command expects the same end as the one with the value, and is skipped.
	c.commitSkipped(before)
	c.put(10)
	c.close(1)
	c.spoil(1)
	if got, err := c.stored(1, position); !errors.As(err, new(*drivers.DamagedValues)) {
		t.Fatalf("a read-only log returns %q, %v, and so hides the damage", got, err)
	}
	c.open(1)
	c.expectHealed(1, position)
}

// The Raft log's only command for a position was skipped. Its rows would pass their checksums, but must not be used.
func TestSkippedCommandHealsNothing(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	before := c.put(10)
	position := c.putPrecious()
	c.forget(1, c.put(10))
	c.commitSkipped(before)
	last := c.putText("in the tail").Position
	c.close(1)
	c.spoil(1)
	l := c.open(1)
	newest := c.putText("newest").Position
	got := make([][]byte, 3)
	err := l.Values(t.Context(), []int64{newest, position, last}, got)
	if d, ok := errors.AsType[*drivers.DamagedValues](err); !ok || !slices.Equal(d.Positions, []int64{position}) || string(got[0]) != "newest" || string(got[2]) != "in the tail" {
		t.Errorf("Values = %q, %v", got, err)
	}
	var damaged []int64
	b, err := l.LoadDamaged(t.Context(), func(entries []drivers.Entry) error {
		for _, e := range entries {
			if e.Damaged {
				damaged = append(damaged, e.Position)
			}
		}
		return nil
	})
	if err != nil || b.End.Position != newest || !slices.Equal(damaged, []int64{position}) {
		t.Errorf("LoadDamaged = %v, %v, with damage at %v", b, err, damaged)
	}
}

// Two of five members run, and one of them is damaged. So there is neither a leader nor a majority.
func TestHealWithoutMajority(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(5)
		position := c.putPrecious()
		end := c.put(10)
		c.forget(1, end)
		c.same(1, 2, end)
		for _, id := range []uint64{1, 3, 4, 5} {
			c.close(id)
		}
		c.spoil(1)
		c.open(1)
		c.expectHealed(1, position)
	})
}

// A value is damaged on the only voter. A learner joins all the same, and its copy of the value counts as damaged.
func TestCopyCarriesDamage(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	position := c.putPrecious()
	end := c.put(10)
	c.forget(1, end)
	c.close(1)
	c.spoil(1)
	c.open(1)
	learner := c.addLearner(end)
	for _, l := range []*Log{c.log(1), learner} {
		if got, err := valueAt(t.Context(), l, position); !errors.As(err, new(*drivers.DamagedValues)) {
			t.Errorf("got %q, %v, want damage", got, err)
		}
	}
}

// addLearner adds member 2 to member 1, and waits until its log has reached end.
func (c *cluster) addLearner(end drivers.End) *Log {
	c.t.Helper()
	if err := Join(c.options(2), Identity{Cluster: 7, Member: 2}); err != nil {
		c.t.Fatal(err)
	}
	l := c.open(2)
	if err := c.log(1).Configure(c.t.Context(), []Member{{ID: 1}, {ID: 2, Learner: true}}); err != nil {
		c.t.Fatal(err)
	}
	await.Until(c.t, "the copy", func() bool { return l.Known().End == end && l.Applied() > 0 })
	return l
}

// A learner heals a voter, and the reverse. The count of healed rows survives a copy that replaces the database.
func TestLearnerHeals(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	position := c.putPrecious()
	end := c.put(10)
	c.forget(1, end)
	c.addLearner(end)
	c.close(1)
	c.spoil(1)
	c.open(1)
	c.expectHealed(1, position)
	c.close(2)
	c.spoil(2)
	voter, learner := c.open(1), c.open(2)
	if got, err := valueAt(t.Context(), learner, position); got != precious || err != nil {
		t.Fatalf("the learner reads %q, %v", got, err)
	}
	await.Until(t, "the row to be written back", func() bool { return learner.Integrity().Healed == 1 })
	snap := marker(firstEntry, &raftpb.ConfState{}, drivers.End{}, 0)
	if _, err := learner.fetchCopy(t.Context(), &link{fabric: c.fabric, id: 2}, voter.node.Load().id, snap, new(copyCheck)); err != nil {
		t.Fatal(err)
	}
	var err error
	if stopped := learner.node.Load().do(t.Context(), func() { err = learner.replace(snap) }); stopped != nil || err != nil {
		t.Fatal(stopped, err)
	}
	if got := learner.Integrity().Healed; got != 1 {
		t.Errorf("Healed = %d after the copy, want 1", got)
	}
}

func TestSoundRowsAreBounded(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	l := c.log(1)
	for _, batch := range []*drivers.Batch{newBatch(healRows+5, 1), newBatch(3*healStep, healBytes/healStep)} {
		after := l.Known().End
		if err := l.Append(t.Context(), after, batch); err != nil {
			t.Fatal(err)
		}
		var positions []int64
		for i := range batch.Entries {
			positions = append(positions, after.Position+int64(i)+1)
		}
		want := map[bool]int{true: healRows, false: healStep}[len(positions) > healRows]
		if rows, err := l.SoundRows(t.Context(), positions); err != nil || len(rows) != want {
			t.Errorf("got %d of %d rows, %v; want %d", len(rows), len(positions), err, want)
		}
	}
	if rows, err := l.SoundRows(t.Context(), []int64{-1, 0, l.Known().End.Position + 1}); len(rows) > 0 || err != nil {
		t.Errorf("positions outside of the log: %v, %v", rows, err)
	}
}

// sources is a network of fake members. Member 2 hangs, and member 3 changes a byte. Member 4 is slow, and gives one row at a time.
type sources struct {
	noNetwork
	rows  []sqlite.Row
	calls atomic.Int64
}

func (s *sources) SoundRows(ctx context.Context, from uint64, positions []int64) ([]sqlite.Row, error) {
	s.calls.Add(1)
	i := slices.IndexFunc(s.rows, func(r sqlite.Row) bool { return slices.Contains(positions, r.Position) })
	switch {
	case from == 2:
		<-ctx.Done()
		return nil, ctx.Err()
	case i < 0:
		return nil, nil
	case from == 3:
		r := s.rows[i]
		r.Value = []byte(strings.Repeat("x", len(r.Value)))
		return []sqlite.Row{r}, nil
	}
	<-time.After(time.Millisecond)
	return s.rows[i : i+1], nil
}

func TestHealWaitsLittle(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		net := &sources{rows: (&sqlite.Marked{Batch: newBatch(2, 10)}).Rows(0)}
		l, n := &Log{tail: newTail(drivers.End{}, 0)}, &node{id: 1, net: net}
		n.conf.Store(&raftpb.ConfState{Voters: []uint64{1, 2, 3}, Learners: []uint64{4}})
		l.node.Store(n)
		expect := func(what string, patience, wait time.Duration, found int, positions ...int64) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			began := time.Now()
			rows := l.heal(ctx, t.Context(), positions)
			if len(rows) != found || time.Since(began) != wait || slices.ContainsFunc(rows, func(r sqlite.Row) bool { return r.Value[0] != 0 }) {
				t.Errorf("%s: got %v after %v, want %d sound rows after %v", what, rows, time.Since(began), found, wait)
			}
		}
		expect("a member has the rows", time.Hour, 2*time.Millisecond, 2, 1, 2)
		expect("nobody has the row", time.Hour, healTimeout, 0, 7)
		calls := net.calls.Load()
		if expect("the same row again", time.Hour, 0, 0, 7); net.calls.Load() != calls {
			t.Error("the members were asked again at once")
		}
		<-time.After(missedFor)
		expect("the same row later", time.Hour, silentTimeout, 0, 7)
		<-time.After(silentFor)
		expect("an impatient reader", time.Second, time.Second, 0, 7)
		<-time.After(healTimeout)
		expect("the next reader", time.Second, silentTimeout, 1, 1, 7)
	})
}

// A flipped bit can hide the last rows of the database, which then refuses to take them again. A member with --peers must know that for
// damage, and an operator must hear of keelson repair.
func TestRowsAfterTheEndAreDamage(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	l, end := c.log(1), c.put(10)
	if err := l.flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	err := l.withDBLocked(func(f *sqlite.Log) error {
		return f.AppendAll(t.Context(), end, []sqlite.Marked{{Batch: newBatch(1, 10)}})
	})
	if err != nil {
		t.Fatal(err)
	}
	c.put(10)
	if err := errors.Join(l.flush(t.Context()), l.Close()); !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(err.Error(), "keelson repair") {
		t.Errorf("got %v, want damage and its remedy", err)
	}
}
