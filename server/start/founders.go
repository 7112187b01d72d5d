package start

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file reads the answers of the servers in --initial-cluster. It also has the errors of a member that has lost data.

// ErrBootstrapped refuses a member that lost its data. The member forgot its votes and acknowledgements, so it needs a new ID.
var ErrBootstrapped = errors.New("has already been bootstrapped, but its data is not here: remove it from the cluster (etcdctl member remove), add it again, and start it with an empty data directory and --initial-cluster-state=existing")

// ErrRemovedFounder refuses to start an initial member that the running cluster has removed.
var ErrRemovedFounder = errors.New("was removed from the cluster, and has no data here: add it again (etcdctl member add), and start it with an empty data directory and --initial-cluster-state=existing")

// ErrAdded refuses to create a new cluster, because this server was added to an existing cluster.
var ErrAdded = errors.New("was added to a cluster that exists: start it with an empty data directory and --initial-cluster-state=existing")

// CheckUnpublished returns ErrBootstrapped if m has run before. Every member publishes its client URLs when it first starts.
func CheckUnpublished(m *pb.Member) error {
	if len(m.ClientURLs) > 0 {
		return fmt.Errorf("member %x %w", m.ID, ErrBootstrapped)
	}
	return nil
}

// ErrNoRaft refuses a member that has its database but no Raft log. Such a member must not run as a single server.
var ErrNoRaft = errors.New("the database belongs to a member of a cluster, but its Raft log is missing: was --wal-dir given before? If the log is lost, remove this member from the cluster, empty its data directory and add it again")

// errUnsaved is ErrNoRaft for a database that is still empty.
var errUnsaved = fmt.Errorf("%w", ErrNoRaft)

// ErrLostRaft is returned instead of ErrNoRaft if this server is the only member. No other server has the last acknowledged writes.
var ErrLostRaft = errors.New("the database belongs to a server with a Raft log, but that log is missing: was --wal-dir given before? Only that log may have the writes of the last six minutes, or hours with --sync=relaxed. If it is lost, run keelson repair, or start once with --force-new-cluster. Both continue with the data of the database, which may lack members that were added last. If other members run, use their data instead: remove this member, empty its data directory and add it again")

// ErrOtherRaft is returned instead of ErrLostRaft if the database lists only one member, and that member has another name than this
// server. There are two possible causes: this server was started without its usual flags, or the listed member has removed this server.
var ErrOtherRaft = errors.New("the database belongs to a server with a Raft log and another name, but that log is missing: were --wal-dir and --name given before?")

// ErrOutvoted means that a majority of the voters has one hash, and only this member has another. After any other mismatch, this member
// may be the sound one.
var ErrOutvoted = errors.New("found data inconsistency with peers")

// lacksRaftLog returns the error for a database that once had a Raft log.
func (f *Facts) lacksRaftLog(members []*mvcc.Member) error {
	switch {
	case len(members) != 1:
		return ErrNoRaft
	case members[0].Name == f.Name:
		return ErrLostRaft
	}
	return fmt.Errorf("%w The name in the database is %s. If this server is that one and the log is lost, start it once with --name %[2]s --force-new-cluster", ErrOtherRaft, members[0].Name)
}

// Founders is --initial-cluster, with the IDs that follow from the flags, and with what the other servers have said.
type Founders struct {
	Cluster uint64
	Self    *pb.Member
	Others  []*pb.Member
	// Answers is in the order of Others.
	Answers []Answer
	// MajorityFor is how long VacantMajority has held.
	MajorityFor time.Duration
}

// An Answer is what another server in --initial-cluster has said.
type Answer struct {
	*pb.Member
	// View is nil if the server has not listed its cluster's members. Silence then says why.
	View    *peer.ClusterView
	Silence string
	// Vacant has the IDs with which the server's URLs have refused, if it is vacant.
	Vacant []Vacant
}

// Vacant has the IDs that a vacant member has computed from its flags.
type Vacant struct{ Member, Cluster uint64 }

// vacancy sorts the founders' answers for the gate. See Facts.mayRestore.
type vacancy struct {
	joinable *Answer  // a running cluster that this member must join, or nil
	vacant   []string // the names of the other members that are vacant
	silent   []string // the members that do not answer, each with the reason
	obstacle error    // an answer that forbids a restore
}

// vacancy accepts nil, which has no answers.
func (f *Founders) vacancy() (v vacancy) {
	if f == nil {
		return v
	}
	ranBefore := false
	for _, a := range f.Answers {
		switch {
		case slices.Contains(a.Vacant, Vacant{a.ID, f.Cluster}):
			v.vacant = append(v.vacant, a.Name)
		case len(a.Vacant) > 0:
			v.silent = append(v.silent, a.Name+" (it has another --initial-cluster or --initial-cluster-token: give all members the same)")
		case a.View == nil:
			v.silent = append(v.silent, a.silence())
		case !ranBefore:
			ranBefore = v.addRunning(a, f.Self.PeerURLs)
		}
	}
	return v
}

func (a Answer) silence() string { return fmt.Sprintf("%s (%s)", a.Name, a.Silence) }

// addRunning records a member that has data. It reports whether that member knows that this server has run before.
func (v *vacancy) addRunning(a Answer, own []string) (ranBefore bool) {
	switch self := memberAt(own, a.View.Members); {
	case len(a.View.Members) == 0:
		v.obstacle = fmt.Errorf("the member %s runs, but does not know its cluster's members yet", a.Name)
	case self == nil:
		v.obstacle = fmt.Errorf("the member %s runs, and its cluster does not list this server: add it (etcdctl member add), and it joins", a.Name)
	case CheckUnpublished(self) != nil:
		v.joinable = nil
		v.obstacle = fmt.Errorf("the member %s still runs with its data. Remove this member (etcdctl member remove %x) and add it again, and it joins. "+
			"If the cluster has no quorum, first continue with the surviving member that has the newest data: see docs/emergencies/no-leader.md", a.Name, self.ID)
		return true
	default:
		v.joinable = &a
	}
	return false
}

// expected reports whether a member that runs lists this server with the ID that its flags give.
func (f *Founders) expected() bool {
	return slices.ContainsFunc(f.Answers, func(a Answer) bool {
		return a.View != nil && slices.ContainsFunc(a.View.Members, func(m *pb.Member) bool { return m.ID == f.Self.ID })
	})
}

// areFounding reports whether a fellow founder runs, and has committed nothing yet. Its first entry may need this server. It accepts nil.
func (f *Founders) areFounding() bool {
	return f != nil && slices.ContainsFunc(f.Answers, func(a Answer) bool {
		return a.View != nil && a.View.Cluster == f.Cluster && len(a.View.Members) == 0
	})
}

// VacantMajority reports whether a majority is vacant, this server included, and no answer forbids a restore.
func (f *Founders) VacantMajority() bool {
	v := f.vacancy()
	return v.obstacle == nil && len(v.vacant)+1 > (len(f.Others)+1)/2
}

// join returns a step with the admission to an existing cluster, to which this server must have been added.
func (f *Founders) join(action Action, answers []Answer) Step {
	var views []Answer
	var silent []string
	ids := map[string][]string{}
	for _, a := range answers {
		if a.View == nil {
			silent = append(silent, a.silence())
			continue
		}
		views = append(views, a)
		if m := memberAt(f.Self.PeerURLs, a.View.Members); m != nil {
			id := fmt.Sprintf("%x", m.ID)
			ids[id] = append(ids[id], a.Name)
		}
	}
	// A member that lags may still list this server's predecessor. The views do not say which of them is the newer.
	if len(ids) > 1 {
		return wait(fmt.Errorf("the members have different IDs for this server's peer URLs, so it waits until they agree. Repair or stop the member that lists the removed ID: %v", ids))
	}
	if len(views) == 0 {
		return exit(fmt.Errorf("cannot fetch cluster info from peer urls: no peer URL of the cluster has answered: %s",
			cmp.Or(strings.Join(silent, ", "), "--initial-cluster names no other member")))
	}
	known, err := f.chooseView(views)
	if err != nil && len(silent) > 0 {
		err = fmt.Errorf("%w. These members cannot be reached, and may have a newer list: %s", err, strings.Join(silent, ", "))
	}
	if err != nil {
		return exit(err)
	}
	a := &peerspb.Admission{Cluster: known.Cluster, Origin: known.Origin, Member: memberAt(f.Self.PeerURLs, known.Members).ID}
	for _, m := range known.Members {
		a.Members = append(a.Members, &peerspb.Member{Id: m.ID, PeerUrls: m.PeerURLs})
	}
	return Step{Action: action, Admission: a}
}

// memberAt returns the member that has exactly the given peer URLs, or nil.
func memberAt(urls []string, members []*pb.Member) *pb.Member {
	for _, m := range members {
		if slices.Equal(slices.Sorted(slices.Values(m.PeerURLs)), slices.Sorted(slices.Values(urls))) {
			return m
		}
	}
	return nil
}

func overlap(a, b []string) bool {
	return slices.ContainsFunc(a, func(url string) bool { return slices.Contains(b, url) })
}

// chooseView returns a view that agrees with --initial-cluster. It fails if any view shows that this member has run before.
func (f *Founders) chooseView(views []Answer) (*peer.ClusterView, error) {
	own, initial := slices.Sorted(slices.Values(f.Self.PeerURLs)), append([]*pb.Member{f.Self}, f.Others...)
	for _, view := range views {
		if m := memberAt(own, view.View.Members); m != nil {
			if err := CheckUnpublished(m); err != nil {
				return nil, err
			}
		}
	}
	var mismatch error
	for _, view := range views {
		switch members := view.View.Members; {
		case len(initial) != len(members):
			mismatch = fmt.Errorf("error validating peerURLs: member count is unequal: --initial-cluster has %s, but the cluster has %d: %s%s", human.Count(len(initial), "member"), len(members), describe(members), sharedName(initial, members))
		case memberAt(own, members) == nil:
			mismatch = fmt.Errorf("error validating peerURLs: the cluster has no member with the peer URLs %s, only %s: add it first (etcdctl member add)", strings.Join(own, ","), describe(members))
		default:
			return view.View, nil
		}
	}
	return nil, mismatch
}

// sharedName returns a hint for the operator if one name in --initial-cluster has the URLs of several members. That happens when a
// member was added under the name of another member.
func sharedName(initial, members []*pb.Member) string {
	for _, named := range initial {
		count := 0
		for _, m := range members {
			if overlap(m.PeerURLs, named.PeerURLs) {
				count++
			}
		}
		if count > 1 {
			return fmt.Sprintf(". The name %s is there more than once: give the new member a name of its own", named.Name)
		}
	}
	return ""
}

func describe(members []*pb.Member) string {
	var all []string
	for _, m := range members {
		all = append(all, fmt.Sprintf("%x=%s", m.ID, strings.Join(m.PeerURLs, ",")))
	}
	return strings.Join(all, " ")
}

// LostData returns an error if any answer shows that a founder with these peer URLs has lost its data.
func LostData(founder raft.Identity, urls []string, answers []Answer) (err error) {
	for _, a := range answers {
		if a.View != nil {
			err = cmp.Or(err, lostData(founder, urls, a.View))
		}
	}
	return err
}

// lostData is called when this server starts as an initial member without Raft entries. It returns an error if a running cluster
// shows that this server has run before, was removed, or was added later. lostData compares peer URLs as well as IDs, because the ID of
// an added member cannot be computed from that member's flags.
//
// A cluster that lists this server's peer URL causes an error even if its cluster ID differs. That cluster may have grown from a single
// server, and then its ID cannot be computed from this server's flags. But a cluster with a different ID is ignored if the operator
// clearly wants a new cluster: this server was restored from a snapshot, or has a new --initial-cluster-token (see hasNewToken).
func lostData(founder raft.Identity, urls []string, known *peer.ClusterView) error {
	i := slices.IndexFunc(known.Members, func(m *pb.Member) bool { return m.ID == founder.Member })
	if i >= 0 {
		return CheckUnpublished(known.Members[i])
	}
	other := known.Cluster != founder.Cluster
	restored := founder.Origin != 0
	wantsNewCluster := other && (restored || hasNewToken(founder, urls, known))
	if len(known.Members) == 0 || wantsNewCluster {
		return nil
	}
	i = slices.IndexFunc(known.Members, func(m *pb.Member) bool { return overlap(m.PeerURLs, urls) })
	if i < 0 {
		if other {
			return nil
		}
		return fmt.Errorf("member %x %w", founder.Member, ErrRemovedFounder)
	}
	err := CheckUnpublished(known.Members[i])
	if err == nil {
		err = fmt.Errorf("member %x %w", known.Members[i].ID, ErrAdded)
	}
	if other {
		err = fmt.Errorf("%w. To bootstrap a new cluster instead, stop all members of the old one first", err)
	}
	return err
}

// hasNewToken reports whether this server and the running cluster certainly have different values of --initial-cluster-token.
//
// The caller has found that the cluster does not list this server's ID. A different token explains that, because the ID depends on the
// token. But a change of members explains it too. So the result is true only if the cluster still has exactly its initial members.
// To test that, the function compares the cluster ID with the hash of the current members' IDs.
func hasNewToken(founder raft.Identity, urls []string, known *peer.ClusterView) bool {
	if founder.Member == uint64(membership.MemberID(urls, config.Default().InitialClusterToken)) {
		return false // this server has the default token, so the operator may just have forgotten the flag
	}
	var ids []membership.ID
	for _, m := range known.Members {
		ids = append(ids, membership.ID(m.ID))
	}
	return uint64(membership.ClusterID(ids)) == known.Cluster
}
