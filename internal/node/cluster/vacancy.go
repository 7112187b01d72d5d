package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file decides whether a member without data may restore a backup. A member that has no data and sees a backup is "vacant". It says
// so on its peer port, until its restore is complete.
//
// V1. A member restores only if a majority of --initial-cluster says that it is vacant, with the same members and token. Then the old
// cluster has lost its quorum. Silence proves nothing, and never counts.
//
// V2. A member does not restore while another member answers with data, or while any member calls its peer port. The calls reveal a
// cluster that --initial-cluster does not describe, such as one that has grown from this server.
//
// V3. A majority waits for the silent members for a while, because their data would be newer than the backup.
//
// V4. A member joins a running cluster that lists it as a member that has never run, and gets a copy from the leader. So a late member
// needs no backup, and cannot choose another moment.
//
// Several members may restore at once. The caller lists the backup before it asks the others. A new timeline needs a majority with data,
// and a member with data never becomes vacant by itself. So a listing that V1 confirms is older than the new timeline, and all those members
// restore the same log. If their logs differ all the same, the peer port keeps them apart (R8 in package raft).

// silenceGrace is how long a vacant majority waits for silent members.
const silenceGrace = 30 * time.Second

// Vacancy is a member before it has data. It is not safe for concurrent use.
type Vacancy struct {
	o        Options
	founders *mvcc.Bootstrap
	self     uint64

	closePort     func()    // closes the peer port; nil while it is closed
	openSince     time.Time // when the peer port was opened
	majoritySince time.Time // zero while no majority is vacant
	calls         memberCalls
}

// NewVacancy returns a Vacancy whose peer port is closed. It needs no Metrics and no ClientURLs. The caller must call ClosePeerPort.
func NewVacancy(ctx context.Context, o Options) (*Vacancy, error) {
	if err := o.Flags.verify(ctx); err != nil {
		return nil, err
	}
	founders, self, err := o.Flags.founders()
	return &Vacancy{o: o, founders: founders, self: self}, err
}

// Alone reports whether --initial-cluster has no other member.
func (v *Vacancy) Alone() bool { return len(v.founders.Members) == 1 }

// OpenPeerPort opens the peer port, and tells every caller that this member is vacant. It does nothing if the port is open.
func (v *Vacancy) OpenPeerPort(ctx context.Context) error {
	if v.closePort != nil {
		return nil
	}
	closePort, err := servePeerPort(ctx, v.o, v.answer, func(*grpc.Server) {})
	v.openSince = time.Now()
	v.closePort = closePort
	return err
}

// ClosePeerPort closes the peer port, if it is open.
func (v *Vacancy) ClosePeerPort() {
	if v.closePort != nil {
		v.closePort()
		v.closePort = nil
	}
}

func (v *Vacancy) answer(_ any, stream grpc.ServerStream) error {
	v.calls.note(stream)
	return vacantMember{member: v.self, cluster: v.founders.ClusterID}.refusal()
}

// Survey holds the answers of the other members.
type Survey struct {
	// Joinable is a running cluster that this member must join, or nil. Pass it to Open in Options.
	Joinable *peer.ClusterView
	// Vacant has the names of the other members that are vacant.
	Vacant []string

	silent   []string // the members that do not answer, each with the reason
	obstacle error    // an answer that forbids a restore
}

// Survey asks the other members of --initial-cluster.
func (v *Vacancy) Survey(ctx context.Context) *Survey {
	members := v.founders.Members
	views := make([]*peer.ClusterView, len(members))
	errs := make([]error, len(members))
	var asking sync.WaitGroup
	var own []string
	for i, m := range members {
		if m.ID == v.self {
			own = slices.Sorted(slices.Values(m.PeerURLs))
			continue
		}
		asking.Go(func() { views[i], errs[i] = v.o.Dialing.Members(ctx, m.PeerURLs) })
	}
	asking.Wait()
	s := new(Survey)
	ranBefore := false
	for i, m := range members {
		switch known := views[i]; {
		case m.ID == v.self:
		case known == nil:
			s.addRefusal(m, v.founders.ClusterID, errs[i])
		case !ranBefore:
			ranBefore = s.addRunning(m.Name, known, own)
		}
	}
	return s
}

// addRefusal records a member that did not list its cluster. It is vacant or silent.
func (s *Survey) addRefusal(m *pb.Member, cluster uint64, err error) {
	switch vacant := vacantMembersIn(err); {
	case slices.Contains(vacant, vacantMember{member: m.ID, cluster: cluster}):
		s.Vacant = append(s.Vacant, m.Name)
	case len(vacant) > 0:
		s.silent = append(s.silent, m.Name+" (it has another --initial-cluster or --initial-cluster-token: give all members the same)")
	default:
		s.silent = append(s.silent, describeSilent(m.Name, err))
	}
}

// addRunning records a member that has data. It reports whether that member knows that this server has run before.
func (s *Survey) addRunning(name string, known *peer.ClusterView, own []string) (ranBefore bool) {
	switch self := memberAt(own, known.Members); {
	case len(known.Members) == 0:
		s.obstacle = fmt.Errorf("the member %s runs, but does not know its cluster's members yet", name)
	case self == nil:
		s.obstacle = fmt.Errorf("the member %s runs, and its cluster does not list this server: add it (etcdctl member add), and it joins", name)
	case checkUnpublished(self) != nil:
		s.Joinable = nil
		s.obstacle = fmt.Errorf("the member %s still runs with its data. Remove this member (etcdctl member remove %x) and add it again, and it joins. "+
			"If the cluster has no quorum, first continue with the surviving member that has the newest data: see docs/emergencies/no-leader.md", name, self.ID)
		return true
	default:
		s.Joinable = known
	}
	return false
}

// MayRestore returns nil if this member may restore now. Otherwise it says what the member waits for. Call OpenPeerPort before Survey.
func (v *Vacancy) MayRestore(s *Survey) error {
	all := len(v.founders.Members)
	if s.obstacle != nil || len(s.Vacant)+1 <= all/2 {
		v.majoritySince = time.Time{}
	} else if v.majoritySince.IsZero() {
		v.majoritySince = time.Now()
	}
	caller, called := v.calls.recent()
	switch silent := strings.Join(s.silent, ", "); {
	case s.obstacle != nil:
		return s.obstacle
	case called:
		return fmt.Errorf("a member at %s calls this server, so its cluster still runs. Replace this member (etcdctl member remove, etcdctl member add), "+
			"and start it with the flags that etcdctl prints", caller)
	case v.majoritySince.IsZero():
		return fmt.Errorf("the cluster may still run: %d of its %d members must say that they have no data, and these do not: %s. Start them with --restore-if-empty", all/2+1, all, silent)
	case silent != "" && time.Since(v.majoritySince) < silenceGrace:
		return fmt.Errorf("a majority has no data, and waits %v for members that may have newer data than the backup: %s", silenceGrace, silent)
	case time.Since(v.openSince) < callInterval:
		return errListening
	}
	return nil
}
