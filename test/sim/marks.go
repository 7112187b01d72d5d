package sim

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
)

// A mark is an acknowledged write between two eras. It has a key of its own, so it shows which history a server has.
type mark struct {
	key      string
	revision int64
}

const markPrefix = "/marks/"

func (w *world) tryMark(n *node) (mark, error) {
	key := fmt.Sprint(markPrefix, w.marks.Add(1))
	w.logInAgain(n)
	resp, err := call(pb.NewKVClient(n.conn).Put, &pb.PutRequest{Key: []byte(key), Value: []byte(n.name)})
	return mark{key, resp.GetHeader().GetRevision()}, err
}

// logInAgain is for a server that may have another history, and so refuse the present token.
func (w *world) logInAgain(n *node) {
	if w.login.wanted.Load() {
		_ = w.logIn(n) // the next call fails too
	}
}

// mark writes a few marks by any of the servers, and returns the last.
func (w *world) mark(nodes ...*node) (last mark) {
	for range 1 + w.dice.intN(3) {
		w.dice.sleep(0, 2*time.Second)
		w.await(fmt.Sprint("a write by ", nodes), func() (err error) {
			last, err = w.tryMark(pick(w.dice, nodes...))
			return err
		})
	}
	w.tell("%v acknowledge %s at revision %d", nodes, last.key, last.revision)
	return last
}

// uploadedMark is like mark, but waits until the backup has it.
func (w *world) uploadedMark(nodes ...*node) mark {
	m := w.mark(nodes...)
	w.awaitUpload(m.revision)
	return m
}

// contents is all keys of a store.
type contents struct{ *pb.RangeResponse }

func (w *world) tryContents(n *node) (contents, error) {
	w.logInAgain(n)
	resp, err := call(pb.NewKVClient(n.conn).Range, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	return contents{resp}, err
}

func (w *world) contents(n *node) (c contents) {
	w.await("a read by "+n.name, func() (err error) {
		c, err = w.tryContents(n)
		return err
	})
	return c
}

func (c contents) get(key string) *mvccpb.KeyValue {
	if i := slices.IndexFunc(c.GetKvs(), func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == key }); i >= 0 {
		return c.Kvs[i]
	}
	return nil
}

func (c contents) has(m mark) bool { return c.get(m.key) != nil }

// checkKept demands that all members have the marks.
func (w *world) checkKept(promise string, marks ...mark) {
	for _, n := range w.members() {
		c := w.contents(n)
		for _, m := range marks {
			if !c.has(m) {
				w.fail(promise, "%s serves revision %d without %s of revision %d", n, c.Header.Revision, m.key, m.revision)
			}
		}
	}
}

// checkState demands that a server has the keys of a revision of the last era. Marks may have come, and leases may have ended.
func (w *world) checkState(n *node, revision int64) {
	c, want := w.contents(n), w.record.State(revision)
	for key, kv := range want {
		if got := c.get(key); !proto.Equal(got, kv) && (got != nil || kv.Lease == 0) {
			w.fail(promiseMoments, "%s has %.200v, but revision %d had %.200v", n, got, revision, kv)
		}
	}
	for _, kv := range c.Kvs {
		if key := string(kv.Key); want[key] == nil && !strings.HasPrefix(key, markPrefix) {
			w.fail(promiseMoments, "%s has %s, which revision %d had not", n, key, revision)
		}
	}
}

// checkRaised demands that a client that has seen the mark must list again.
func (w *world) checkRaised(n *node, seen mark) {
	if now := w.contents(n).Header.Revision; now <= seen.revision {
		w.fail(promiseRaise, "%s is at revision %d, but clients have seen %d", n, now, seen.revision)
	}
	w.checkNumbers(n)
	w.checkCompacted(n, seen)
}

func (w *world) checkCompacted(n *node, seen mark) {
	otherwise := fmt.Sprintf("%s has not compacted revision %d, which clients have seen with other data", n, seen.revision)
	w.demandRefusal(promiseRaise, otherwise, rpctypes.ErrGRPCCompacted, func() error {
		w.logInAgain(n)
		_, err := call(pb.NewKVClient(n.conn).Range, &pb.RangeRequest{Key: []byte("/"), Revision: seen.revision})
		return err
	})
}

// checkNothingInvented demands that each key of a server had its value at some revision of the last era, or is from before that.
func (w *world) checkNothingInvented(n *node, c contents) {
	for _, kv := range c.Kvs {
		key := string(kv.Key)
		known := kv.ModRevision <= w.record.First() || strings.HasPrefix(key, markPrefix)
		for rev := w.record.First(); rev <= w.record.Last() && !known; rev++ {
			had := w.record.State(rev)[key]
			known = had != nil && bytes.Equal(had.Value, kv.Value)
		}
		if !known {
			w.fail(promiseMoments, "%s has %.200v, which no client has written", n, kv)
		}
	}
}
