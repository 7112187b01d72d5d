package selfmanage

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/server/membership"
)

// Member is a member as the leader sees it.
type Member struct {
	ID      uint64
	Name    string
	URLs    []string
	Learner bool
	// Absent is set for a voter of the log that does not vote in Raft, because its partner goes on alone.
	Absent bool
	// Connected is set for the leader, and for a member that answers it.
	Connected bool
	// Away is set if the member has not been connected for a while.
	Away bool
	// CaughtUp is set if the member has started, and is close to the leader.
	CaughtUp bool
}

func (m Member) String() string { return label(m.Name, m.ID) }

// View is what the leader knows.
type View struct {
	Peers    Peers
	Wanted   int
	Founding bool
	Self     uint64
	Members  []Member
	// ByInvitation is set if Peers comes from a MachineList. It only chooses the words of errors.
	ByInvitation bool
}

// advice returns ofPeers, or ofMachines for a cluster that has no --peers.
func (v *View) advice(ofPeers, ofMachines string) string {
	if v.ByInvitation {
		return ofMachines
	}
	return ofPeers
}

// list names the source of Peers.
func (v *View) list() string { return v.advice("--peers", "list of machines") }

const (
	samePeers     = "give all servers the same --peers"
	checkMachines = "if this persists, check the machines with keelson cert list, and remove lost ones with keelson member evict"
)

// rank returns a member's place in the leader's list, or -1.
func (v *View) rank(m Member) int {
	if rank := v.Peers.Rank(m.Name); rank >= 0 {
		return rank
	}
	return slices.IndexFunc(v.Peers, func(p Peer) bool { return slices.Contains(m.URLs, p.URL) })
}

// extra reports whether the wanted size has no room for a member. A member that the list lacks is extra only if the list is long enough. So
// a --peers that is too short removes nobody.
func (v *View) extra(m Member) bool {
	rank := v.rank(m)
	if rank < 0 {
		return len(v.Peers) >= v.Wanted
	}
	return rank >= v.Wanted
}

func votes(m Member) bool { return !m.Learner && !m.Absent }

// mayRemove returns an error unless the connected voters are a majority before and after a member's removal.
func (v *View) mayRemove(gone Member) error {
	if !votes(gone) {
		return nil
	}
	voters := filter(v.Members, votes)
	silent := filter(v.Members, func(m Member) bool { return votes(m) && !m.Connected })
	before, after := len(voters)-len(silent), len(voters)-len(silent)
	if gone.Connected {
		after--
	}
	if before <= len(voters)/2 || after <= (len(voters)-1)/2 {
		return fmt.Errorf("%v cannot be removed, because the cluster would lose quorum. Start these members: %s", gone, names(silent))
	}
	return nil
}

func names(members []Member) string {
	all := make([]string, len(members))
	for i, m := range members {
		all[i] = m.String()
	}
	return strings.Join(all, ", ")
}

// Admit decides whether a peer may join. rank is the peer's place in its own list. If the peer may join, Admit returns a member that must
// be removed first, or nil. After the removal, call Admit again.
//
// A server that has lost its disk comes back under its old name, so its old member must go first. That member must not be connected: two
// running servers with one name would replace each other without end. Only one learner joins at a time, so a learner that has stayed away
// gives up its place.
func (v *View) Admit(p Peer, rank int) (remove *Member, err error) {
	if err := CheckWanted(p.Name, max(rank, v.Peers.Rank(p.Name)), v.Wanted); err != nil {
		if v.ByInvitation {
			return nil, fmt.Errorf("the cluster's wanted size is %d, so %s gets no vote yet: %s", v.Wanted, p.Name, checkMachines)
		}
		return nil, err
	}
	if v.extra(Member{Name: p.Name, URLs: []string{p.URL}}) {
		return nil, fmt.Errorf("the leader's %s does not have %s among its first %d: %s", v.list(), p.Name, v.Wanted, v.advice(samePeers, checkMachines))
	}
	var staying int
	for _, m := range v.Members {
		switch replaced := m.Name == p.Name || slices.Contains(m.URLs, p.URL); {
		case replaced && m.Connected:
			return nil, fmt.Errorf("the member %v still runs at %s: each name and each peer URL may be used only once", m, strings.Join(m.URLs, ","))
		case replaced, m.Learner && m.Away:
			if err := v.mayRemove(m); err != nil {
				return nil, err
			}
			remove = cmp.Or(remove, &m)
		case m.Learner:
			return nil, fmt.Errorf("%v is joining, and members join one at a time", m)
		case !v.extra(m):
			staying++
		}
	}
	if staying >= v.Wanted {
		return nil, fmt.Errorf("the cluster has its %d members (%s): %s", v.Wanted, names(v.Members), v.advice(samePeers, checkMachines))
	}
	return remove, nil
}

// Action is something that the leader does.
type Action int

// The zero Action is to do nothing.
const (
	Promote Action = iota + 1
	Remove
	// HandOver transfers the leadership.
	HandOver
	// Open ends the founding.
	Open
)

// Step is the leader's next action, and the member that it concerns.
type Step struct {
	Action Action
	Member Member
}

// Next returns the leader's next step. If there is nothing to do, the error says what keeps an extra member from leaving.
//
// Only a learner that is connected and has caught up gets a vote, because the next quorum may need it. The founding ends only with all
// wanted voters, so that the first acknowledged write is on a majority of them.
func (v *View) Next() (Step, error) {
	for _, m := range v.Members {
		switch {
		case m.Learner && v.extra(m):
			return Step{Remove, m}, nil
		case m.Learner && m.Connected && m.CaughtUp:
			return Step{Promote, m}, nil
		}
	}
	wanted := filter(v.Members, func(m Member) bool { return votes(m) && !v.extra(m) })
	if v.Founding && len(wanted) >= v.Wanted {
		return Step{Action: Open}, nil
	}
	if len(wanted) > v.Wanted {
		return Step{}, fmt.Errorf("the leader's %s is shorter than the wanted size, so it cannot tell which members are extra: %s",
			v.list(), v.advice("list all members in --peers", checkMachines))
	}
	return v.shrink(wanted)
}

// shrink chooses the extra member that leaves next. wanted has the voters that stay.
func (v *View) shrink(wanted []Member) (Step, error) {
	extra := filter(v.Members, v.extra)
	if len(extra) == 0 {
		return Step{}, nil
	}
	// The member with the highest order leaves first. Removing a silent member costs the quorum no vote.
	order := func(m Member) int {
		switch rank := v.rank(m); {
		case m.ID == v.Self:
			return -1
		case !m.Connected:
			return membership.MaxSize + 1
		case rank < 0:
			return membership.MaxSize
		default:
			return rank
		}
	}
	m := slices.MaxFunc(extra, func(a, b Member) int { return cmp.Or(cmp.Compare(order(a), order(b)), strings.Compare(a.Name, b.Name)) })
	// An edit of --peers replaces a machine. The old member stays until its successor votes, so the cluster never has too few voters.
	if v.rank(m) < 0 && len(wanted)+len(extra) <= v.Wanted {
		return Step{}, fmt.Errorf("%s does not list %v, which stays until these have joined: %s",
			v.advice("--peers", "the cluster's record of machines"), m, strings.Join(v.Missing(), ", "))
	}
	if slices.ContainsFunc(extra, func(m Member) bool { return m.ID == v.Self }) {
		if i := slices.IndexFunc(wanted, func(m Member) bool { return m.Connected && m.CaughtUp }); i >= 0 {
			return Step{HandOver, wanted[i]}, nil
		}
		return Step{}, fmt.Errorf("the leader is to be removed, but no wanted member can take over: start %s",
			v.advice(fmt.Sprintf("the first %d of --peers", v.Wanted), "the machines that remain in the cluster"))
	}
	if err := v.mayRemove(m); err != nil {
		return Step{}, err
	}
	return Step{Remove, m}, nil
}

// Missing returns the names of the wanted peers that do not vote.
func (v *View) Missing() (missing []string) {
	for rank, p := range v.Peers[:min(v.Wanted, len(v.Peers))] {
		if !slices.ContainsFunc(v.Members, func(m Member) bool { return votes(m) && v.rank(m) == rank }) {
			missing = append(missing, p.Name)
		}
	}
	return missing
}

// Size sums the view up for the operator.
func (v *View) Size() membership.Size {
	s := membership.Size{Wanted: v.Wanted, Voters: len(filter(v.Members, votes)), Founding: v.Founding, Missing: v.Missing()}
	for _, m := range filter(v.Members, v.extra) {
		s.Leaving = append(s.Leaving, m.String())
	}
	slices.Sort(s.Leaving)
	if _, err := v.Next(); err != nil {
		s.Obstacle = err.Error()
	}
	return s
}
