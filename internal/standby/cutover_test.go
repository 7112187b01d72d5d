package standby_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestCutover(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"between two clusters, under load": cutoverUnderLoad,
		"the leases go on":                 leasesGoOn,
		"an idle watch learns its revision": func(t *testing.T) {
			source, standby := pair(t)
			watch := nodetest.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(standby.conn).Watch(standby.ctx()))
			assert.OK(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("idle")}}}))
			created := nodetest.Must[*pb.WatchResponse](t)(watch.Recv())
			source.put("b", "2")
			source.compact()
			revision := standby.cutover().Revision
			last := nodetest.Must[*pb.WatchResponse](t)(watch.Recv())
			if _, err := watch.Recv(); status.Code(err) != codes.Unavailable || last.Header.Revision != revision || standby.Data.Index().Compact != revision {
				t.Errorf("the stream ends with %v and %v; want the progress of revision %d", last, err, revision)
			}
			if created.Header.ClusterId != standby.Store().ClusterID() {
				t.Error("a header names the source")
			}
		},
		"the quotas move too": func(t *testing.T) {
			source, standby := pair(t)
			source.do(&mvcc.Quota{Prefix: "a", Exact: true, Bytes: 100})
			source.do(&mvcc.Quota{Prefix: "/q/", Each: true, Keys: 3, WriteRate: 1 << 20})
			standby.cutover()
			if got, want := standby.Data.Index().Quotas(), source.Data.Index().Quotas(); !slices.Equal(got, want) {
				t.Errorf("the owner has %v; want %v", got, want)
			}
		},
		"the proof finds a value that differs": func(t *testing.T) {
			source, standby := pair(t)
			standby.stop()
			wrong := source.put("c", "right")
			last := source.put("d", "1")
			standby.start().do(&mvcc.Mirror{Changes: []mvcc.Event{
				{Key: "c", Value: []byte("wrong"), Version: mvcc.Version{Main: wrong, Create: wrong, Count: 1}},
				{Key: "d", Value: []byte("1"), Version: mvcc.Version{Main: last, Create: last, Count: 1}},
			}})
			standby.stop()
			standby.start(standbyOf(source)).awaitCondition(condition.Standby, "up to date")
			source.put("e", "followed")
			await.Until(t, "the watch", func() bool { return standby.Data.Index().Rev > last })
			standby.wantRefusal(&standbypb.CutoverRequest{}, `in the key "c"`)
			standby.awaitCondition(condition.SourceChanged, `in the key "c"`)
			source.put("c", "not followed")
			source.compact()
			time.Sleep(time.Minute)
			if ix := standby.Data.Index(); ix.Rev != last+1 || ix.Compact > 0 {
				t.Errorf("the stopped copy has gone on to revision %d, and is compacted at %d", ix.Rev, ix.Compact)
			}
		},
		"only one of two standbys takes over": func(t *testing.T) {
			source, first := pair(t)
			second := newServer(t).start(standbyOf(source))
			second.awaitEqual(source)
			first.cutover()
			third := newServer(t).start(standbyOf(source))
			for _, s := range []*server{second, third} {
				s.awaitCondition(condition.SourceUnusable, "another store may own its data")
				s.wantRefusal(&standbypb.CutoverRequest{}, "another store may own its data")
				if _, err := s.Range(s.ctx(), &pb.RangeRequest{Key: []byte("a")}); err == nil || s.Store().LinearizableRead(s.ctx()) == nil {
					t.Error("a standby serves the old data of a fenced source, or is ready")
				}
			}
			second.wantRefusal(&standbypb.CutoverRequest{AcceptLoss: true}, "another store may own its data")
			if third.record().Phase != 0 {
				t.Error("a new standby copies a fenced source")
			}
		},
		"two standbys that meet lift their own fences": func(t *testing.T) {
			source, first := pair(t)
			second := newServer(t).start(standbyOf(source))
			second.awaitEqual(source)
			for _, s := range []*server{first, second} {
				s.stop()
				source.setFence(pb.AlarmRequest_ACTIVATE, s.start().beginAttempt().Fence())
				s.stop()
			}
			first.start(standbyOf(source))
			second.start(standbyOf(source))
			await.Until(t, "no fence", func() bool { return !source.Data.Index().Fenced() })
			second.put("k", "v")
		},
		"a store that has lost the record of its cutover": func(t *testing.T) {
			source, standby := pair(t)
			standby.stop()
			source.setFence(pb.AlarmRequest_ACTIVATE, standby.start().beginAttempt().Fence())
			standby.do(&mvcc.Mirror{Changes: []mvcc.Event{{Key: "own", Version: mvcc.Version{Main: 4, Create: 4, Count: 1}}}})
			standby.stop()
			standby.start(standbyOf(source)).awaitCondition(condition.SourceUnusable, "may have been the owner")
			time.Sleep(time.Minute)
			if _, err := standby.Range(standby.ctx(), &pb.RangeRequest{Key: []byte("own")}); err == nil || !source.Data.Index().Fenced() {
				t.Errorf("a read returns %v, or the fence is lifted", err)
			}
			if standby.acceptLoss(); standby.stored(false) != "a=1 b=1 own=" {
				t.Errorf("the owner has %s", standby.stored(false))
			}
		},
		"a recovery during a cutover": func(t *testing.T) {
			source, standby := pair(t)
			standby.stop()
			source.setFence(pb.AlarmRequest_ACTIVATE, standby.start().beginAttempt().Fence())
			standby.stop()
			standby.start(standbyOf(source), "--force-new-cluster").awaitCondition(condition.SourceChanged, "may have been the owner")
			time.Sleep(time.Minute)
			state := nodetest.Must[*standbypb.StateResponse](t)(standby.State(standby.ctx(), &standbypb.StateRequest{}))
			if state.Phase == standbypb.Phase_PHASE_CUTTING || !source.Data.Index().Fenced() {
				t.Errorf("the command would wait for the end of %v, or the fence is lifted", state.Phase)
			}
			standby.acceptLoss()
			standby.put("k", "v")
		},
		"a fenced source does not restore itself": func(t *testing.T) {
			flags := nodetest.RestoreIfEmptyFlags(t.TempDir())
			source := newServer(t).start(flags...)
			source.put("a", "1")
			standby := newServer(t).start(standbyOf(source))
			standby.awaitEqual(source)
			standby.cutover()
			source.stop()
			source.members.Dir[0] = t.TempDir()
			source.begin(flags...)
			if err := source.running.Opened(t); err == nil || !strings.Contains(err.Error(), "the fence of a cutover") {
				t.Errorf("the start returns %v", err)
			}
		},
		"a standby does not restore itself": func(t *testing.T) {
			place := t.TempDir()
			source, standby := pair(t, nodetest.RestoreIfEmptyFlags(place)...)
			nodetest.AwaitBackup(t, place, 3)
			standby.stop()
			standby.members.Dir[0] = t.TempDir()
			standby.begin(append(nodetest.RestoreIfEmptyFlags(place), standbyOf(source))...)
			if err := standby.running.Opened(t); err == nil || !strings.Contains(err.Error(), "a standby before its cutover") {
				t.Errorf("the start returns %v", err)
			}
		},
		"back to the address of a lost source": func(t *testing.T) {
			old, owner := pair(t)
			old.stop()
			owner.acceptLoss()
			old.members.Dir[0] = t.TempDir()
			old.start(standbyOf(owner)).awaitEqual(owner)
			time.Sleep(time.Minute)
			old.cutover()
			time.Sleep(time.Minute)
			old.put("k", "v")
		},
		"a source goes on without a corrupt member": func(t *testing.T) {
			members := nodetest.NewMembers(t, 3)
			nodes, _ := members.Start(t)
			standby := newServer(t).start("--standby-of=" + strings.Join(members.Clients, ","))
			standby.put("k", "before")
			(&server{t: t}).connect(nodes[1]).setFence(pb.AlarmRequest_ACTIVATE, nodes[0].Store().MemberID())
			for range 15 {
				time.Sleep(time.Second)
				standby.put("k", "after")
			}
			standby.wantRefusal(&standbypb.CutoverRequest{AcceptLoss: true}, "the source responds")
			standby.wantRefusal(&standbypb.CutoverRequest{}, "the alarm CORRUPT")
		},
		"an owner does not fence itself": func(t *testing.T) {
			// The same name and peer URL give the same cluster ID.
			source, standby := newServer(t), newServer(t)
			standby.members.Peers = source.members.Peers
			source.start().put("a", "1")
			standby.start(standbyOf(source), "--listen-peer-urls="+nodetest.FreeURL(t)).awaitEqual(source)
			if standby.Store().ClusterID() != source.Store().ClusterID() {
				t.Fatal("the cluster IDs differ")
			}
			source.stop()
			standby.acceptLoss()
			forward(t, source.url(), bubble.To(t, standby.Address()), nil)
			time.Sleep(time.Minute)
			standby.put("k", "v")
			standby.awaitCondition(condition.OldSource, "but to this store")
		},
		"a full source": func(t *testing.T) {
			source, standby := pair(t)
			source.do(&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1})
			standby.awaitCondition(condition.SourceUnusable, "NOSPACE")
			standby.cutover()
			standby.put("k", "v")
		},
		"a crash after the fence": func(t *testing.T) {
			source, standby := pair(t)
			standby.stop()
			cutting := standby.start().beginAttempt()
			standby.stop()
			source.setFence(pb.AlarmRequest_ACTIVATE, cutting.Fence())
			source.awaitCondition(condition.Fenced, "")

			standby.start(standbyOf(source)).put("held", "until the fence is lifted")
			time.Sleep(time.Minute)
			source.setFence(pb.AlarmRequest_ACTIVATE, cutting.Fence()) // it lands late
			standby.put("held", "again")
			standby.awaitEqual(source)
			if standby.cutover(); standby.record().Attempt != 2 {
				t.Errorf("the record is %+v", standby.record())
			}
			time.Sleep(time.Minute)
			if !source.Data.Index().Fenced() {
				t.Error("the owner has lifted its fence")
			}
		},
		"a call that ends is no loss of the source": func(t *testing.T) {
			_, standby := pair(t)
			for patience := time.Duration(0); patience < 10*time.Millisecond; patience += 100 * time.Microsecond {
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				_, err := standby.Cutover(ctx, &standbypb.CutoverRequest{AcceptLoss: true})
				cancel()
				time.Sleep(10 * time.Millisecond) // the server may go on after the client has left
				if record := standby.record(); record.Phase != mvcc.Following {
					t.Fatalf("after %v the call returns %v, and the record is %+v", patience, err, record)
				}
			}
		},
		"the old source": func(t *testing.T) {
			source, standby := pair(t)
			standby.wantRefusal(&standbypb.CutoverRequest{AcceptLoss: true}, "the source responds")
			standby.cutover()
			standby.stop()
			standby.start(standbyOf(source), "--standby-of=https://127.0.0.1:1", "--standby-cacert=/gone").put("k", "its files may go")
			standby.awaitCondition(condition.OldSource, "cannot look for the old source")
			standby.stop()
			standby.start(standbyOf(source)).awaitCondition(condition.OldSource, "still responds")
			source.setFence(pb.AlarmRequest_DEACTIVATE, standby.record().Fence())
			time.Sleep(time.Minute)
			standby.awaitCondition(condition.SourceUnfenced, "accepts writes")
			standby.stop()
			standby.start(standbyOf(newServer(t).start())).awaitCondition(condition.SourceUnfenced, "another cluster")
			standby.stop()
			standby.start(standbyOf(source))
			source.stop()
			await.Until(t, "no condition", func() bool {
				standby.Store().Check(t.Context())
				return !standby.Conditions().Holds(condition.OldSource) && !standby.Conditions().Holds(condition.SourceUnfenced)
			})
		},
		"a lost source is fenced when it returns": func(t *testing.T) {
			source, standby := pair(t)
			source.grant(1, 60)
			await.Until(t, "the lease", func() bool { return standby.Data.Index().Lease(1) != nil })
			source.do(&pb.LeaseRevokeRequest{ID: 1})
			source.grant(1, 3600)
			await.Until(t, "its new TTL", func() bool { return standby.Data.Index().Lease(1).TTL == 3600 })
			source.stop()
			standby.awaitCondition(condition.SourceUnusable, "")
			if _, err := etcdclient.Download(standby.ctx(), standby.conn, io.Discard, func(int64, int64) {}); err != nil {
				t.Errorf("the copy cannot be saved: %v", err)
			}
			standby.wantRefusal(&standbypb.CutoverRequest{}, "--accept-loss")
			raised := standby.acceptLoss().Revision
			if standby.put("k", "v") != raised+1 || standby.Data.Index().Lineage().Restored != raised {
				t.Errorf("the lineage is %+v after the revision %d", standby.Data.Index().Lineage(), raised)
			}
			standby.awaitCondition(condition.OldSource, "is not fenced")
			source.start()
			await.Until(t, "the fence", func() bool { return source.Data.Index().Fenced() && !standby.record().Unfenced })
		},
		"the signs of a direct client": func(t *testing.T) {
			source, standby := pair(t)
			time.Sleep(20 * time.Second)
			source.grant(1, 2)
			passed := nodetest.Must[int64](t)(standby.tryPut("passed", "", 1))
			direct := source.put("direct", "")
			for _, s := range []*server{source, standby} {
				watch := nodetest.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(s.conn).Watch(s.ctx()))
				assert.OK(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}))
				nodetest.Must[*pb.WatchResponse](t)(watch.Recv())
			}
			time.Sleep(5 * time.Second) // an expiry is no client's write
			survey := nodetest.Must[*standbypb.SurveyResponse](t)(standby.Survey(standby.ctx(), &standbypb.SurveyRequest{WindowMs: 15000}))
			own := nodetest.Must[*standbypb.PassedResponse](t)(standby.Passed(standby.ctx(), &standbypb.PassedRequest{}))
			if w := survey.Writes; len(w) != 2 || w[0].Revision != passed || w[1].Revision != direct || survey.Streams != 2 || len(survey.Uncounted) > 0 {
				t.Errorf("the survey is %v", survey)
			}
			if !slices.Equal(own.Revisions, []int64{passed}) || own.Streams != 1 || own.Unknown != 0 {
				t.Errorf("the standby has passed on %v", own)
			}
		},
	})
}

func cutoverUnderLoad(t *testing.T) {
	start := func(flags ...string) (all []*server, stops []func()) {
		members := nodetest.NewMembers(t, 3)
		nodes, stops := members.Start(t, flags...)
		for i, n := range nodes {
			all = append(all, (&server{t: t, members: nodetest.Members{Clients: members.Clients[i:]}}).connect(n))
		}
		return all, stops
	}
	sources, _ := start()
	standbys, stopStandby := start(standbyOf(sources[0])) // the others are found by their advertised URLs
	await.Until(t, "the copy", func() bool { return standbys[0].record().Phase == mvcc.Following })
	leader := standbys[slices.IndexFunc(standbys, func(s *server) bool { return s.Group.InCharge() })]
	for _, s := range standbys { // the last one has only just started, and its first put waits for the source
		_, err := s.tryPut("ready", "v", 0)
		assert.OK(t, err)
	}

	loaded, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	counts := make([]int64, len(standbys))
	for i, s := range standbys {
		writers.Go(func() {
			for ; loaded.Err() == nil; counts[i]++ {
				if _, err := s.tryPut(fmt.Sprint("k", i), "v", 0); err != nil {
					t.Errorf("a put fails: %v", err)
					return
				}
				time.Sleep(time.Millisecond)
			}
		})
	}
	time.Sleep(100 * time.Millisecond)
	cut := leader.cutover().Revision
	time.Sleep(100 * time.Millisecond)
	stop()
	writers.Wait()

	ix := nodetest.Must[*mvcc.Index](t)(leader.Data.Linearizable(t.Context()))
	for i, count := range counts {
		if v := ix.Get(fmt.Sprint("k", i), ix.Rev); v.Count != count || v.Create > cut || v.Main <= cut {
			t.Errorf("%d puts have led to %+v, with the cutover at revision %d", count, v, cut)
		}
	}
	for _, s := range sources {
		resp, err := s.Range(s.ctx(), &pb.RangeRequest{Key: []byte("k0")})
		if _, refusal := s.tryPut("k", "v", 0); !errors.Is(refusal, rpctypes.ErrGRPCCorrupt) || resp.GetHeader().GetRevision() != cut {
			t.Errorf("a member of the source responds a put with %v, and a read with %v and %v", refusal, resp, err)
		}
	}

	// The next standby cannot prove the fence at a member that is down.
	stopStandby[2]()
	next := newServer(t).start(standbyOf(standbys[0]))
	next.awaitEqual(standbys[0])
	next.wantRefusal(&standbypb.CutoverRequest{}, `cannot be proved at the source's member "n2"`)
}

func leasesGoOn(t *testing.T) {
	source, standby := pair(t)
	source.grant(1, 10)
	source.grant(2, 10)
	source.grant(3, 3600)
	for id := range int64(3) {
		nodetest.Must[int64](t)(source.tryPut(fmt.Sprint("leased", id+1), "", id+1))
	}
	standby.awaitEqual(source)
	// The copy knows lease 3 with another TTL, and lease 4 not at all.
	nodetest.Must[*pb.LeaseRevokeResponse](t)(source.LeaseRevoke(source.ctx(), &pb.LeaseRevokeRequest{ID: 3}))
	source.grant(3, 10)
	source.grant(4, 10)
	stream := nodetest.Must[pb.Lease_LeaseKeepAliveClient](t)(standby.LeaseKeepAlive(t.Context()))
	renew := func(id int64) int64 {
		assert.OK(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
		return nodetest.Must[*pb.LeaseKeepAliveResponse](t)(stream.Recv()).TTL
	}
	for range 5 {
		for id := range int64(4) {
			if ttl := renew(id + 1); ttl != 10 {
				t.Fatalf("the source renews lease %d for %d seconds", id+1, ttl)
			}
		}
		time.Sleep(7 * time.Second)
	}
	if resp := standby.cutover(); resp.Leases != 4 {
		t.Errorf("%d leases have moved", resp.Leases)
	}
	for range 3 {
		for _, id := range []int64{1, 3, 4} {
			if ttl := renew(id); ttl != 10 {
				t.Fatalf("the owner renews lease %d for %d seconds", id, ttl)
			}
		}
		time.Sleep(7 * time.Second)
	}
	if got := standby.stored(false); got != "a=1 b=1 leased1=" || source.stored(false) != "a=1 b=1 leased1= leased2=" {
		t.Errorf("the owner has %s, and the fenced source %s", got, source.stored(false))
	}
}
