package etcdfile

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// pipedRows returns more rows than the buffers of a pipe hold.
func pipedRows(t *testing.T) []Row {
	rows := history(t, rand.New(rand.NewPCG(1, 1)), 500)
	for range 3 * pipeBatches {
		rows = append(rows, put(t, rows[len(rows)-1].Main+1, 0, "large", bytes.Repeat([]byte{byte(len(rows))}, pipeBatch)))
	}
	return rows
}

// startPipe announces some rows, and writes others in the background.
func startPipe(t *testing.T, planned, rows []Row) (*Stream, <-chan error) {
	sizes := func(yield func(int, bool) bool) {
		for _, r := range planned {
			if !yield(len(r.KeyValue), r.Tombstone) {
				return
			}
		}
	}
	dir := t.TempDir()
	w, s, err := Pipe(Plan{Rows: sizes, Meta: &Meta{Compact: -1}}, func() (*os.File, error) { return os.CreateTemp(dir, "") })
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() {
		defer w.Close()
		for _, r := range rows {
			if err := w.Add(r); err != nil {
				done <- err
				return
			}
		}
		done <- w.Finish(&Meta{Compact: -1})
	}()
	return s, done
}

// A pipe has the bytes of a file. Only a slow reader needs the disk, and the Writer does not wait for that reader.
func TestPipe(t *testing.T) {
	for _, c := range []struct {
		rows  []Row
		pause time.Duration
	}{{nil, 0}, {pipedRows(t), 0}, {pipedRows(t), 2 * minPatience}} {
		want := snapshot(t, read(t, write(t, c.rows, &Meta{Compact: -1})))
		simtime.Test(t, func(t *testing.T) {
			s, done := startPipe(t, c.rows, c.rows)
			defer s.Close()
			slow := c.pause > 0
			if time.Sleep(c.pause); slow && len(done) == 0 {
				t.Error("the Writer waits for its reader")
			}
			got, err := io.ReadAll(s)
			if err := errors.Join(err, <-done); err != nil || !bytes.Equal(got, want) || s.Size() != int64(len(want)) {
				t.Errorf("%d of %d bytes, want %d others: %v", len(got), s.Size(), len(want), err)
			}
			if spilled := s.source.(*pipe).spilling(); spilled != slow {
				t.Errorf("after a pause of %v the file was used: %v", c.pause, spilled)
			}
		})
	}
}

// Without its hash, a stream that has failed cannot pass for a whole snapshot.
func TestPipeHasNoHashAfterAFailure(t *testing.T) {
	rows := pipedRows(t)
	few := rows[:len(rows)-2*pipeBatches]
	for name, c := range map[string][2][]Row{"too few": {rows, few}, "too many": {few, rows}, "a bad row": {rows, append(rows, rows[0])}} {
		s, done := startPipe(t, c[0], c[1])
		got, err := io.ReadAll(s)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		if written := <-done; err == nil || written == nil || VerifyHash(bytes.NewReader(got)) == nil {
			t.Errorf("%s: the reader got %v, and the Writer %v", name, err, written)
		}
	}
}

func TestPipeEndsWithItsReader(t *testing.T) {
	rows := pipedRows(t)
	simtime.Test(t, func(t *testing.T) {
		s, done := startPipe(t, rows, rows)
		synctest.Wait()
		if closed, err := s.Close(), <-done; closed != nil || !errors.Is(err, io.ErrClosedPipe) {
			t.Errorf("Close got %v, and the Writer %v", closed, err)
		}
	})
}
