package standby_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestCopy(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){
		"it has the history and the hash of its source": func(t *testing.T) {
			source := newServer(t).start()
			source.put("old", "1")
			source.do(&mvcc.Bump{By: 1000})
			for i := range 40 {
				source.put(fmt.Sprint("k", i%7), strings.Repeat("v", i*2000)) // more than one request
			}
			source.delete("k1")
			source.compact()
			first := source.put("k2", "history")
			source.delete("k2")
			standby := newServer(t).start(standbyOf(source))
			standby.awaitEqual(source)
			standby.put("passed", "on")
			standby.awaitEqual(source)
			hash := func(s *server) uint32 { return nodetest.Must[sqllog.Hash](t)(s.Data.HashKV(s.ctx(), 0)).Sum }
			if hash(standby) != hash(source) || standby.Data.Index().Get("k2", first) == nil {
				t.Error("the hashes differ, or the copy lacks an old version")
			}
			source.compact()
			standby.awaitEqual(source)
			standby.awaitCondition(condition.Standby, "up to date")
		},
		"its snapshot is up to date, or is refused": func(t *testing.T) {
			source, standby := pair(t)
			download := func() error {
				_, err := etcdclient.Download(standby.ctx(), standby.conn, io.Discard, func(int64, int64) {})
				return err
			}
			revision := source.put("c", "1")
			if err := download(); err != nil || standby.Data.Index().Rev != revision {
				t.Errorf("a snapshot at revision %d of %d: %v", standby.Data.Index().Rev, revision, err)
			}
			source.do(&mvcc.Bump{By: 1000})
			source.put("c", "2")
			if err := download(); err == nil || !strings.Contains(err.Error(), "not up to date") {
				t.Errorf("a snapshot of a copy that has stopped: %v", err)
			}
			if _, err := etcdclient.Download(etcdclient.AcceptOld(standby.ctx()), standby.conn, io.Discard, func(int64, int64) {}); err != nil {
				t.Errorf("a snapshot for a client that accepts old data: %v", err)
			}
		},
		"one revision creates and deletes a key": func(t *testing.T) {
			source, standby := pair(t)
			nodetest.Must[*pb.TxnResponse](t)(source.Txn(source.ctx(), &pb.TxnRequest{Success: []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("z")}}},
				{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("b"), RangeEnd: []byte{0}}}},
			}}))
			source.compact()
			standby.awaitEqual(source)
			standby.stop() // the next watch begins with that revision
			standby.start(standbyOf(source)).put("c", "1")
			standby.awaitEqual(source)
		},
		"it ends no lease, and compacts nothing": func(t *testing.T) {
			source, standby := pair(t, "--auto-compaction-retention=2s")
			source.grant(1, 5)
			source.grant(2, 3600)
			nodetest.Must[int64](t)(source.tryPut("leased", "", 1))
			standby.awaitEqual(source)
			for range 20 {
				time.Sleep(time.Second)
				nodetest.Must[int64](t)(source.Store().Lessor.Renew(t.Context(), 1))
			}
			standby.awaitEqual(source)
			if ix := standby.Data.Index(); ix.Lease(1).TTL != 5 || ix.Lease(2).TTL != 3600 || ix.Get("leased", ix.Rev) == nil {
				t.Errorf("the copy has %s, and the leases %v", standby.stored(true), ix.Metadata().Leases)
			}
			await.Until(t, "the end of the lease", func() bool { return standby.Data.Index().Lease(1) == nil })
			standby.awaitEqual(source)
		},
		"it copies again behind a compaction": func(t *testing.T) {
			source, standby := pair(t)
			source.put("same", "1")
			standby.awaitEqual(source)
			standby.stop()
			source.delete("a")
			source.delete("b")
			source.put("b", "again")
			source.put("c", "new")
			source.compact()
			later := source.put("c", "later")
			standby.start(standbyOf(source)).awaitEqual(source)
			standby.cutover()

			// A watch may begin at the compact revision, so that must not have the deletion of a.
			stream := nodetest.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(standby.conn).Watch(standby.ctx()))
			create := &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("z"), StartRevision: later - 1}
			_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv fails too
			var resp *pb.WatchResponse
			for len(resp.GetEvents()) == 0 {
				resp = nodetest.Must[*pb.WatchResponse](t)(stream.Recv())
			}
			for _, ev := range resp.Events {
				if string(ev.Kv.Key) != "c" {
					t.Errorf("the watch gets %v, which the source has not done at that revision", ev)
				}
			}
		},
		"it resumes a half copy": func(t *testing.T) {
			source, standby := halfCopy(t)
			if _, err := standby.Data.Snapshot(t.Context(), nil); !errors.Is(err, mvcc.ErrCopying) {
				t.Errorf("a snapshot of a half copy: %v", err)
			}
			standby.stop()
			standby.start(standbyOf(source)).awaitEqual(source)
		},
		"a half copy that has stopped has a snapshot of the last whole copy": func(t *testing.T) {
			_, standby := halfCopy(t)
			stopped := standby.record()
			stopped.Diverged = "the source has gone back"
			standby.do(&mvcc.Mirror{Expect: standby.record(), Next: &stopped})
			file := nodetest.Must[*os.File](t)(os.Create(filepath.Join(t.TempDir(), "db")))
			nodetest.Must[etcdclient.Snapshot](t)(etcdclient.Download(etcdclient.AcceptOld(standby.ctx()), standby.conn, file, func(int64, int64) {}))
			snapshot := nodetest.Must[*etcdfile.File](t)(etcdfile.FromFile(file, etcdfile.Options{NeedHash: true}))
			defer snapshot.Close()
			var revisions []int64
			for row, err := range snapshot.Rows() {
				assert.OK(t, err)
				revisions = append(revisions, row.Main)
			}
			if got := snapshot.Meta().Revision; got != stopped.Whole || !slices.Equal(revisions, []int64{2, 3}) {
				t.Errorf("the snapshot has the revisions %v, and ends at %d; want those of the first two puts", revisions, got)
			}
		},
		"without its source it returns to the last whole copy": func(t *testing.T) {
			source, standby := halfCopy(t)
			seen := source.Data.Index().Rev
			source.stop()
			if resp := standby.acceptLoss(); standby.stored(false) != "a=1 b=1" || resp.Revision < seen+lineage.RestoreDistance {
				t.Errorf("the owner has %s at revision %d", standby.stored(true), resp.Revision)
			}
			if v := standby.Data.Index().Get("a", standby.Data.Index().Rev); v.Main <= seen {
				t.Errorf("the old value has revision %d, which clients have seen with another", v.Main)
			}
			standby.put("c", "own")
		},
	})
}

// halfCopy returns a standby without its flag, in the state of a crash during its second copy.
func halfCopy(t *testing.T) (source, standby *server) {
	source, standby = pair(t)
	standby.stop()
	a, c := source.put("a", "2"), source.put("c", "2")
	source.delete("b")
	source.put("d", "2")
	source.compact()
	following := standby.start().record()
	copying := following
	copying.Phase, copying.Whole = mvcc.Copying, standby.Data.Index().Rev
	standby.do(&mvcc.Mirror{Expect: following, Next: &copying})
	standby.do(&mvcc.Mirror{Expect: copying, Changes: []mvcc.Event{
		{Key: "a", Value: []byte("2"), Version: mvcc.Version{Main: a, Create: 2, Count: 2}},
		{Key: "c", Value: []byte("2"), Version: mvcc.Version{Main: c, Create: c, Count: 1}},
	}})
	return source, standby
}

// The source goes back to the keys a and b while the standby is down. It then goes on in one of several ways.
func TestSourceGoesBack(t *testing.T) {
	slow.Test(t)
	for name, c := range map[string]struct {
		goOn func(source *server)
		text string
	}{
		"and stays behind": {func(*server) {}, "gone back to revision 3"},
		"and has fewer keys at the revision": {func(s *server) {
			s.put("a", "2")
			s.put("a", "3")
		}, "has 2 keys, and the copy has 3"},
		"and has another value at the revision": {func(s *server) {
			s.put("a", "lost")
			s.put("c", "other")
		}, `the key "c" differs`},
		"and compacts": {func(s *server) {
			for range 5 {
				s.put("b", "2")
			}
			s.compact()
		}, `the key "a" differs`},
		"and raises its revision": {func(s *server) {
			s.put("a", "lost")
			s.do(&mvcc.Bump{By: 1000})
		}, "raised its revision"},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			source, standby := pair(t)
			source.stop()
			old := t.TempDir() + "/old"
			assert.OK(t, os.CopyFS(old, os.DirFS(source.members.Dir[0])))
			source.start().put("a", "lost")
			source.put("c", "lost")
			standby.awaitEqual(source)
			copied := standby.stored(true)
			standby.stop()
			source.stop()
			source.members.Dir[0] = old
			c.goOn(source.start())

			standby.start(standbyOf(source)).awaitCondition(condition.SourceChanged, c.text)
			for range 10 {
				standby.put("e", "passed on")
			}
			time.Sleep(time.Minute)
			standby.wantRefusal(&standbypb.CutoverRequest{}, c.text)
			if got := standby.stored(true); got != copied {
				t.Fatalf("the copy has become %s; want %s", got, copied)
			}
			rewound := nodetest.Must[historypb.History_RewoundClient](t)(historypb.NewHistoryClient(standby.conn).Rewound(standby.ctx(), &historypb.RewoundRequest{}))
			if _, err := rewound.Recv(); err == nil || !strings.Contains(err.Error(), "not up to date") {
				t.Errorf("a rewind is planned on the stopped copy: %v", err)
			}
			if seen := source.Data.Index().Rev; standby.acceptLoss().Revision != seen+lineage.RestoreDistance {
				t.Errorf("the owner begins at revision %d, and clients have seen %d", standby.Data.Index().Rev, seen)
			}
			await.Until(t, "the fence", func() bool { return source.Data.Index().Fenced() })
		})
	}
}

func TestRefusals(t *testing.T) {
	refusedSource := func(text string, prepare func(*testing.T) *server) func(*testing.T) {
		return func(t *testing.T) {
			standby := newServer(t).start(standbyOf(prepare(t)))
			standby.awaitCondition(condition.SourceUnusable, text)
			if _, err := standby.tryPut("k", "v", 0); err == nil || !strings.Contains(err.Error(), text) || standby.record().Phase != 0 {
				t.Errorf("a put returns %v, and the record is %+v", err, standby.record())
			}
			standby.wantRefusal(&standbypb.CutoverRequest{AcceptLoss: true}, "no complete copy")
		}
	}
	bubble.Each(t, map[string]func(*testing.T){
		"authentication": refusedSource("authentication on", func(t *testing.T) *server {
			source := newServer(t).start()
			nodetest.Users(t, source.Address())
			return source
		}),
		"relaxed mode": refusedSource("--sync=relaxed", func(t *testing.T) *server { return newServer(t).start("--sync=relaxed") }),
		"a standby": refusedSource("a standby itself", func(t *testing.T) *server {
			_, standby := pair(t)
			return standby
		}),
		"another cluster": func(t *testing.T) {
			_, standby := pair(t)
			standby.stop()
			other := newServer(t).start()
			standby.start(standbyOf(other)).awaitCondition(condition.SourceUnusable, "the copy is of the cluster")
			if _, err := standby.tryPut("k", "v", 0); err == nil || other.Data.Index().Rev != 1 {
				t.Errorf("a put returns %v, and the other cluster is at revision %d", err, other.Data.Index().Rev)
			}
		},
		"a loss while the source runs": func(t *testing.T) {
			source, standby := pair(t)
			nodetest.Users(t, source.Address())
			standby.awaitCondition(condition.SourceUnusable, "authentication on")
			standby.wantRefusal(&standbypb.CutoverRequest{AcceptLoss: true}, "the source still runs")
			source.stop()
			standby.acceptLoss()
			source.start()
			standby.awaitCondition(condition.SourceUnfenced, "accepts writes")
		},
		"a store with data": func(t *testing.T) {
			used := newServer(t).start()
			used.put("k", "v")
			used.stop()
			used.begin(standbyOf(newServer(t)))
			if err := used.running.Opened(t); err == nil || !strings.Contains(err.Error(), "needs an empty store") {
				t.Errorf("the start returns %v", err)
			}
		},
		"a standby without its flag": func(t *testing.T) {
			_, standby := pair(t)
			standby.stop()
			standby.start().awaitCondition(condition.SourceUnusable, "no --standby-of")
			_, err := standby.Range(standby.ctx(), &pb.RangeRequest{Key: []byte("a"), Serializable: true})
			if err == nil || standby.Store().LinearizableRead(context.Background()) == nil {
				t.Error("it serves its copy, or says that it is ready")
			}
		},
		"a change of roles": func(t *testing.T) {
			source, standby := pair(t)
			role := &pb.AuthRoleAddRequest{Name: "r"}
			if _, err := pb.NewAuthClient(standby.conn).RoleAdd(standby.ctx(), role); err == nil || !strings.Contains(err.Error(), "is a standby") {
				t.Errorf("the standby returns %v", err)
			}
			nodetest.Must[*pb.AuthRoleAddResponse](t)(pb.NewAuthClient(source.conn).RoleAdd(source.ctx(), role))
			standby.wantRefusal(&standbypb.CutoverRequest{}, "0 users and 1 role")
		},
		"the errors of the source": func(t *testing.T) {
			_, standby := pair(t)
			if _, err := standby.tryPut("k", "v", 99); !errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) {
				t.Errorf("a put with an unknown lease returns %v", err)
			}
		},
	})
}
