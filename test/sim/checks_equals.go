package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/sqllog/verify"
)

// These checks hold equal servers to docs/set-up/postgres.md. Each begins without faults, between two rounds.

const (
	promiseLink     = "a server reports no leader exactly while it cannot follow the database"
	promiseFollows  = "a watch gets the writes of other servers within seconds"
	promiseRoster   = "all servers list the running ones, each under an ID of its own that lasts"
	promiseOneClock = "all servers go by the database's clock"

	// lostBound is how long a server may take to notice that it has lost its database, or has it again.
	lostBound = 7 * time.Second
	// announceBound is a little longer than the time between two announcements of a server.
	announceBound = 6 * time.Second
	// followBound has a poll, and a second try.
	followBound = 3 * time.Second
)

func (w *world) checkEquals() {
	for _, check := range shuffled(w.dice, []func(*node){
		w.checkLostLink, w.checkLockedTable, w.checkStalledHolder, w.checkFollows, w.checkLeaving, w.checkTwin, w.checkPeerURLs,
	})[:2] {
		w.awaitWhole()
		time.Sleep(lostBound) // late requests land, and each server has heard from the database
		check(w.oftenLeader(w.members()))
	}
	w.checkRoster(w.members())
	if err := w.checkClock(pick(w.dice, w.members()...)); err != nil {
		w.failAndAudit(promiseOneClock, "%v", err)
	}
	if w.dice.chance(20) {
		w.checkOvertakenReads()
	}
}

// leaderWatch watches the key of probeAny, and requires a leader, as kube-apiserver does.
type leaderWatch struct {
	stop   context.CancelFunc
	events chan struct{}
	ended  chan error
}

func (w *world) watchWithLeader(n *node) (watch leaderWatch) {
	err := w.eventually(lostBound, func() error {
		w.logInAgain(n)
		ctx, stop := context.WithCancel(metadata.AppendToOutgoingContext(context.Background(), rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
		stream, err := pb.NewWatchClient(n.conn).Watch(ctx)
		if err == nil {
			create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("/probe")}}
			_ = stream.Send(&pb.WatchRequest{RequestUnion: create}) // Recv has the error
			_, err = stream.Recv()
		}
		if err != nil {
			stop()
			return err
		}
		watch = leaderWatch{stop, make(chan struct{}, 1000), make(chan error, 1)}
		go func() {
			for {
				response, err := stream.Recv()
				if err != nil {
					watch.ended <- err
					return
				}
				for range response.Events {
					watch.events <- struct{}{}
				}
			}
		}()
		return nil
	})
	if err != nil {
		w.failAndAudit(promiseLink, "%s takes no watch that requires a leader: %v", n, err)
	}
	return watch
}

// losesLeader reports whether the server ends the watch for lack of a leader within a time.
func (watch leaderWatch) losesLeader(within time.Duration) bool {
	defer watch.stop()
	select {
	case err := <-watch.ended:
		return errors.Is(err, rpctypes.ErrGRPCNoLeader)
	case <-time.After(within):
		return false
	}
}

// checkLostLink demands that clients leave a server whose watches have fallen silent, and can come back. Its calls hang, or fail at once.
func (w *world) checkLostLink(n *node) {
	watch := w.watchWithLeader(n)
	outage := pick(w.dice, cutFromDatabase, heldResponses, crashedDatabase)
	w.inject(outage, n, func() {
		if !watch.losesLeader(lostBound) {
			w.failAndAudit(promiseLink, "%s is cut from the database, and keeps a watch that requires a leader", n)
		}
		if status, err := call(pb.NewMaintenanceClient(n.conn).Status, new(pb.StatusRequest)); err == nil && status.Leader != 0 {
			w.failAndAudit(promiseLink, "%s is cut from the database, and names the leader %x", n, status.Leader)
		}
		_ = w.checkClock(n) // it may say that it does not know the time
		if others := without(w.members(), n); len(others) > 0 && outage.name != crashedDatabase.name {
			w.demandSoon(promiseMajority, func() error { return w.probeAny(others) })
		}
		if w.dice.chance(30) && !within(drivers.PresenceTTL, func() bool { return !n.leads() }) {
			w.failAndAudit(promiseRoster, "%s is no longer listed, and still does the shared work", n)
		}
	})
	w.watchWithLeader(n).stop()
	time.Sleep(20 * time.Second) // TCP sends again on the other connections too
	if w.watchWithLeader(n).losesLeader(2 * lostBound) {
		w.failAndAudit(promiseLink, "%s has its database again, and still loses its leader", n)
	}
}

// demandSoon demands a write, even while a fault lasts.
func (w *world) demandSoon(promise string, write func() error) {
	var err error
	if !within(writeBound, func() bool { err = write(); return err == nil || w.isFull(err) }) {
		w.failAndAudit(promise, "only one server is away, but %v", err)
	}
}

// checkLockedTable demands that a rewrite ends no watch: nobody can write meanwhile, so no event is missed.
func (w *world) checkLockedTable(n *node) {
	watch := w.watchWithLeader(n)
	w.inject(lockedTable, n, func() {
		if watch.losesLeader(2 * lostBound) {
			w.failAndAudit(promiseLink, "%s reports no leader while the table is only locked", n)
		}
	})
}

func (w *world) checkStalledHolder(n *node) {
	if len(w.members()) > 1 {
		w.inject(stalledHolder, n, func() {
			w.demandSoon(promiseMajority, func() error { return w.probeAny(without(w.members(), w.stalled.Load())) })
		})
	}
}

func (w *world) checkFollows(n *node) {
	defer w.db.LoseNotifications()()
	watch := w.watchWithLeader(n)
	defer watch.stop()
	if w.probeAny([]*node{pick(w.dice, w.members()...)}) != nil {
		return // the store may be full
	}
	select {
	case <-watch.events:
	case <-time.After(followBound):
		w.failAndAudit(promiseFollows, "the watch at %s has not got a write after %v", n, followBound)
	}
}

// checkLeaving ends a server. The others must take it from their lists, and one of them must lead.
func (w *world) checkLeaving(n *node) {
	w.checkRoster(w.members())
	if w.dice.chance(30) {
		w.inject(suddenKill, n, func() {}) // its successor meets its entry
		w.awaitWhole()
		return
	}
	end, gone := fault{kind{name: "stop"}, func(*world, *node) func() { return n.shutDown() }}, announceBound
	if w.dice.chance(50) {
		end, gone = suddenKill, drivers.PresenceTTL+announceBound
	}
	w.inject(end, n, func() {
		time.Sleep(gone)
		if err := w.compareRoster(without(w.members(), n)); err != nil {
			w.failAndAudit(promiseRoster, "%v after the %s of %s: %v", gone, end.name, n, err)
		}
	})
	w.awaitWhole()
}

// checkTwin starts a server with the name and the URL of another, as a second container has them.
func (w *world) checkTwin(n *node) {
	w.checkRoster(w.members())
	twin := w.newNode(-1, "twin", false)
	twin.setFlags("--name="+n.name, "--advertise-client-urls="+n.clientURL())
	w.tell("a twin of %s is started", n)
	twin.enable()
	w.contents(twin)
	time.Sleep(announceBound)
	w.checkRoster(append(w.members(), twin))
	release := twin.shutDown()
	twin.disable()
	release()
	twin.conn.Close()
}

func (w *world) checkRoster(running []*node) {
	if err := w.eventually(drivers.PresenceTTL+2*announceBound, func() error { return w.compareRoster(running) }); err != nil {
		w.failAndAudit(promiseRoster, "%v", err)
	}
}

// compareRoster returns nil if the running servers list each other, and agree on the one that does the shared work.
func (w *world) compareRoster(running []*node) error {
	var ids, inCharge []uint64
	for _, n := range running {
		s := n.store()
		if s == nil || s.MemberID() == 0 {
			return fmt.Errorf("%s does not serve", n)
		}
		if id := s.MemberID(); !n.memberID.CompareAndSwap(0, id) && n.memberID.Load() != id {
			return fmt.Errorf("%s had the ID %x, and has %x", n, n.memberID.Load(), id)
		}
		if scrubs := s.Group.(*equals.Group).Peers().Keeper(); scrubs != s.Group.InCharge() && len(s.Alarms()) == 0 {
			return fmt.Errorf("%s scrubs (%t), although only the leader knows what must stay", n, scrubs)
		}
		if ids = append(ids, s.MemberID()); s.Group.InCharge() {
			inCharge = append(inCharge, s.MemberID())
		}
	}
	slices.Sort(ids)
	for _, n := range running {
		w.logInAgain(n)
		list, listErr := call(pb.NewClusterClient(n.conn).MemberList, new(pb.MemberListRequest))
		status, statusErr := call(pb.NewMaintenanceClient(n.conn).Status, new(pb.StatusRequest))
		if err := errors.Join(listErr, statusErr); err != nil {
			return fmt.Errorf("%s: %w", n, err)
		}
		var listed []uint64
		for _, m := range list.Members {
			listed = append(listed, m.ID)
		}
		if slices.Sort(listed); !slices.Equal(listed, ids) || !slices.Equal(inCharge, []uint64{status.Leader}) {
			return fmt.Errorf("%s lists %x with the leader %x, but %x run, and %x do the shared work", n, listed, status.Leader, ids, inCharge)
		}
	}
	return nil
}

func (w *world) checkPeerURLs(n *node) {
	w.checkRoster(w.members())
	id, urls := n.memberID.Load(), []string{fmt.Sprint("http://", n.name, ":", 3000+w.dice.intN(1000))}
	w.await("new peer URLs", func() error {
		_, err := call(pb.NewClusterClient(n.conn).MemberUpdate, &pb.MemberUpdateRequest{ID: id, PeerURLs: urls})
		return err
	})
	time.Sleep(2 * announceBound)
	other := pick(w.dice, w.members()...)
	list, err := call(pb.NewClusterClient(other.conn).MemberList, new(pb.MemberListRequest))
	if !slices.ContainsFunc(list.GetMembers(), func(m *pb.Member) bool { return m.ID == id && slices.Equal(m.PeerURLs, urls) }) {
		w.failAndAudit(promiseRoster, "%s has the peer URLs %v, but %s lists %v (%v)", n, urls, other, list.GetMembers(), err)
	}
}

// checkClock demands the true time of a server, whatever its machine's clock says. All servers judge its tokens.
func (w *world) checkClock(n *node) error {
	s := n.store()
	if s == nil {
		return nil
	}
	now, err := s.Now()
	if err == nil && time.Since(now).Abs() > time.Second {
		w.failAndAudit(promiseOneClock, "%s takes the time for %v", n, now)
	}
	return err
}

// checkSharedLog does what keelson check does.
func (w *world) checkSharedLog() {
	var findings []string
	w.await("the check of the log", func() error {
		findings = nil
		_, err := verify.Walk(context.Background(), w.db.Reader(), verify.Options{Report: func(f verify.Finding) { findings = append(findings, fmt.Sprint(f)) }})
		return err
	})
	if findings != nil {
		w.fail(promiseScrubbed, "%s", strings.Join(findings, "; "))
	}
}
