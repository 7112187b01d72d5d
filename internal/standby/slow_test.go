package standby_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/standby"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// The source takes writes and compacts them whenever a connection has carried a megabyte. So no download, and no page of a proof, ends
// before the source has compacted its revision.
func TestSourceCompactsFasterThanItIsRead(t *testing.T) {
	slow.Test(t)
	const megabyte, large = 1 << 20, 6
	bubble.Test(t, func(t *testing.T) {
		source := newServer(t).start()
		for i := range large {
			source.put(fmt.Sprint("large", i), strings.Repeat("v", megabyte))
		}
		source.put("small", "v") // the watch begins with this change, and so never carries a megabyte
		var rounds, downloads atomic.Int64
		slow := nodetest.FreeURL(t)
		forward(t, slow, bubble.To(t, source.Address()), func(p relay.Piece) {
			if p.Offset/megabyte == (p.Offset+p.Size)/megabyte {
				return
			}
			if p.Offset < megabyte {
				downloads.Add(1)
			}
			if err := writeAndCompact(source, rounds.Add(1)); err != nil {
				t.Error(err)
			}
		})
		standby := newServer(t).start("--standby-of=" + slow)
		standby.awaitEqual(source)
		if downloads.Load() != 1 || rounds.Load() < large {
			t.Fatalf("the copy took %d downloads, beside %d compactions; want one beside %d", downloads.Load(), rounds.Load(), large)
		}

		before := source.Data.Index().Rev
		proof := nodetest.Must[*standbypb.ProveResponse](t)(standby.Prove(standby.ctx(), &standbypb.ProveRequest{}))
		if keys := source.Data.Index().Keys(); proof.Keys != keys || proof.Revision <= before {
			t.Errorf("the proof has %d of %d keys, at revision %d; it began at %d", proof.Keys, keys, proof.Revision, before)
		}
		standby.cutover()
		if got, want := standby.stored(true), source.stored(true); got != want {
			t.Error("the owner differs from its source")
		}
	})
}

// heldDownload is a standby whose downloads stop after their first piece of a large value, until they are resumed.
type heldDownload struct {
	source, standby *server
	held, resume    chan struct{}
	relay           *relay.Relay
}

// cutWatch closes all connections but the download's, which is the newest.
func (h *heldDownload) cutWatch() { h.relay.CutFirst(h.relay.Connections() - 1) }

func holdDownload(t *testing.T, source *server) *heldDownload {
	const large = 40 << 10
	source.put("large", strings.Repeat("v", large))
	source.put("small", "v")
	h := &heldDownload{source: source, standby: newServer(t), held: make(chan struct{}), resume: make(chan struct{})}
	slow := nodetest.FreeURL(t)
	h.relay = forward(t, slow, bubble.To(t, source.Address()), func(p relay.Piece) {
		if p.Reaches(large) {
			select {
			case h.held <- struct{}{}:
				<-h.resume
			case <-t.Context().Done():
			}
		}
	})
	t.Cleanup(func() { close(h.resume) })
	h.standby.start("--standby-of=" + slow)
	await.Value(t, "the download", h.held)
	return h
}

func TestWatchBreaksDuringACopy(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){
		"another watch goes on": func(t *testing.T) {
			h := holdDownload(t, newServer(t).start())
			assert.OK(t, writeAndCompact(h.source, 1))
			h.cutWatch()
			time.Sleep(3 * time.Second)
			assert.OK(t, errors.Join(writeAndCompact(h.source, 2), writeAndCompact(h.source, 3)))
			h.standby.awaitCondition(condition.StandbyBehind, "a snapshot")
			h.resume <- struct{}{}
			h.standby.awaitEqual(h.source) // a second download would be held
		},
		"the source compacts before another watch begins": func(t *testing.T) {
			h := holdDownload(t, newServer(t).start())
			h.cutWatch()
			h.source.put("missed", "1")
			h.source.put("missed", "2")
			h.source.compact()
			time.Sleep(3 * time.Second)
			h.resume <- struct{}{}
			await.Value(t, "the second download", h.held)
			h.standby.awaitCondition(condition.StandbyBehind, "the copy begins again")
			h.resume <- struct{}{}
			h.standby.awaitEqual(h.source)
			h.standby.awaitCondition(condition.Standby, "up to date")
		},
		"the source goes back": func(t *testing.T) {
			source, old := newServer(t).start(), t.TempDir()+"/old"
			source.stop()
			assert.OK(t, os.CopyFS(old, os.DirFS(source.members.Dir[0])))
			h := holdDownload(t, source.start())
			source.put("lost", "1")
			time.Sleep(time.Second)
			source.stop()
			source.members.Dir[0] = old
			source.start()
			time.Sleep(3 * time.Second)
			h.resume <- struct{}{}
			h.standby.awaitCondition(condition.SourceChanged, "gone back to revision 1, and the copy has revision 4")
		},
	})
}

// A copy that is behind the source's compaction must not keep all its history.
func TestCopyIsCompactedWhileItIsBehind(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		source := newServer(t).start()
		source.put("a", "1")
		source.put("a", "2")
		behind := source.Data.Index()
		source.put("a", "3")
		source.compact()
		if got, err := standby.CompactionOf(source.ctx(), &etcdclient.Conn{ClientConn: source.conn}, behind); got != behind.Rev || err != nil {
			t.Errorf("a copy at revision %d is compacted at %d: %v", behind.Rev, got, err)
		}
	})
}

// writeAndCompact deletes the key of the round before, and writes one with a lease. It gives a watch time before it compacts.
func writeAndCompact(source *server, round int64) error {
	ctx := context.Background()
	if _, err := source.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: fmt.Append(nil, "round", round-1)}); err != nil {
		return err
	}
	if _, err := source.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: round, TTL: 3600}); err != nil {
		return err
	}
	revision, err := source.tryPut(fmt.Sprint("round", round), "v", round)
	if err != nil {
		return err
	}
	time.Sleep(100 * time.Millisecond)
	_, err = source.Compact(ctx, &pb.CompactionRequest{Revision: revision})
	return err
}
