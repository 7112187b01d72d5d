package migrate

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"hash"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/kineconv"
	"github.com/keelson-io/keelson/internal/kinetable"
	"github.com/keelson-io/keelson/migrate/kine"
)

// fileEvents calls fn with all that a file shows. Nobody sees what is deleted at the compact revision, or before.
func fileEvents(f *etcdfile.File, fn func(kineconv.Event)) error {
	seconds := map[int64]int64{}
	for _, l := range f.Meta().Leases {
		seconds[l.ID] = l.TTL
	}
	for row, err := range f.Rows() {
		var kv mvccpb.KeyValue
		if err == nil {
			err = proto.Unmarshal(row.KeyValue, &kv)
		}
		if err != nil {
			return err
		}
		if len(kv.Key) > 0 && (!row.Tombstone || row.Main > f.Meta().Compact) {
			fn(kineconv.Event{Revision: row.Main, Key: string(kv.Key), Value: kv.Value, Seconds: seconds[kv.Lease], Deleted: row.Tombstone})
		}
	}
	return nil
}

// trace sums up what a kine's table shows, in the order of its rows, to compare it with the file that the table was made of. It knows nothing of toKine, and so finds what that does wrong.
type trace struct {
	hash  hash.Hash
	n     int64
	lives map[string]struct{} // of a kine
	// renumbered leaves revisions out, which then are not those of the source.
	renumbered bool
}

func newTrace(renumbered bool) *trace {
	return &trace{hash: sha256.New(), lives: map[string]struct{}{}, renumbered: renumbered}
}

func (t *trace) add(e kineconv.Event) {
	if t.renumbered {
		e.Revision = 0
	}
	t.hash.Write(e.Append(nil))
	t.n++
}

// change takes in a row of kine's. To clients a delete of what is not there is nothing.
func (t *trace) change(c *kine.Change) {
	if !c.Key() {
		return
	}
	e := kineconv.EventOf((*kinetable.Change)(c))
	if _, ok := t.lives[e.Key]; c.Deleted && !ok {
		return
	}
	if t.lives[e.Key] = struct{}{}; c.Deleted {
		delete(t.lives, e.Key)
	}
	t.add(e)
}

// equals refuses a file that does not show what a kine does.
func (t *trace) equals(f *etcdfile.File) error {
	other := newTrace(t.renumbered)
	if err := fileEvents(f, other.add); err != nil {
		return err
	}
	if t.n != other.n || !bytes.Equal(t.hash.Sum(nil), other.hash.Sum(nil)) {
		return fmt.Errorf("%w: kine has %d changes of keys and the other side has %d, or different ones; this is a bug in keelson migrate", ErrDiffers, t.n, other.n)
	}
	return nil
}

// confirm refuses a file that differs from what the witness has seen.
func confirm(w *kineconv.Witness, f *etcdfile.File) error {
	var copied kineconv.Sum
	if err := fileEvents(f, copied.Add); err != nil {
		return err
	}
	if err := w.Confirm(&copied); err != nil {
		return fmt.Errorf("%w: %w", ErrDiffers, err)
	}
	return nil
}
