package oldcopy

import (
	"slices"

	"github.com/keelson-io/keelson/internal/lineage"
)

// Facts is all that Judge knows. The caller sets the first three fields, and the others when an Answer asks for them.
type Facts struct {
	Member Member
	// StartedWith is the pact with which the member has started while it was not alone, until the check byUse has passed once.
	StartedWith string
	// Starting is set from a voter's start until the check byLaterRecords has passed once.
	Starting bool

	// Own has the records of the member's pact. Judge asks again if the member has another pact by now.
	Own Pact
	// Partner is an answer that has just arrived, or nil.
	Partner *Side
	// Pacts has a sample of the pacts in the witness if Listed is set, and all of them if Complete is set too.
	Pacts            []Pact
	Listed, Complete bool
	// Exempt is the pact whose end was proved harmless within the last minute. See Facts.byEnd.
	Exempt string
	// Current is set if Member was read after a linearizable read, and that read began after Own and Pacts were read.
	// The member then has all that a record of its own history can name.
	Current bool
}

// Member is what a member knows of itself.
type Member struct {
	Lineage  *lineage.Lineage
	Revision int64
	// Changes counts the members that were ever added, and those that were removed.
	Changes int
	// Forks has the recoveries and forced starts of this history, the oldest first.
	Forks []Fork

	// Voters counts the voters in Raft's configuration, and Voting is set if this member is one. Others has all other members.
	Voters int
	Voting bool
	Others []uint64
	// Since is an applied Raft index from which on that configuration has not changed.
	Since uint64

	Pact LastPact
}

// Fork is a recovery or a forced start.
type Fork struct {
	ID       uint64
	Recovery bool
	// Overrules has the forks of another history that the operator gave up for this one.
	Overrules []uint64
}

// LastPact is a member's side of its last pact. Without an ID it is no pact, but may name the last partner.
type LastPact struct {
	ID      string
	Partner uint64
	// Index is the Raft entry that both members had when the pact was made.
	Index uint64
	// Token is set once the member may have claimed the pact.
	Token string
	// Held is set until the member gives the pact up.
	Held bool
}

// Side is another member's answer. A member without --witness has only an ID.
type Side struct {
	ID   uint64
	Name string
	Pact LastPact
	// WithThird is set if the pact is not with the member that has asked.
	WithThird bool
	// Solo is set for an only voter, and so is Lineage.
	Solo    bool
	Lineage *lineage.Lineage
}

func (m *Member) solo() bool { return m.Voting && m.Voters == 1 }

// wentAlone reports whether the member is the only voter, and the partner of its pact is still a member.
func (m *Member) wentAlone() bool { return m.solo() && m.hasPartner() }

func (m *Member) hasPartner() bool { return slices.Contains(m.Others, m.Pact.Partner) }

// Stage returns what a record of this member names.
func (m *Member) Stage() Stage {
	s := Stage{At: m.Lineage.Point(), Revision: m.Revision, Changes: m.Changes, Ordered: true}
	if m.Voting { // a learner's Since may be later than that of the only voter
		s.Index = m.Since
	}
	if m.Pact.ID != "" {
		s.Remembers = []Memory{{m.Pact.ID, m.Pact.Token}}
	}
	for _, f := range m.Forks {
		s.Forks = append(s.Forks, f.ID)
	}
	return s
}

// Stage says how far a member's history had got when it wrote a record. At is unknown if the record names no stage.
type Stage struct {
	At       lineage.Point
	Revision int64
	// Changes is as in Member. It shows a later pair even before its first write.
	Changes int
	Forks   []uint64
	// Ordered is set if the writer's release knows the fields below.
	Ordered bool
	// Index is the writer's Member.Since, or 0 if the writer had no vote.
	Index uint64
	// Remembers has the writer's last pact. In a first record it has all pacts that the new one replaces.
	Remembers []Memory
}

// Memory is a pact that a member has had, with that member's token.
type Memory struct{ ID, Token string }

// Pact is what the records say of a pact.
type Pact struct {
	ID string
	// Known is set if record 1 exists, so that this place is the pact's witness.
	Known bool
	// Claimed is set if record 2 exists. Claimant and Token are those of the claim.
	Claimed         bool
	Claimant, Token string
	// Ended is set if record 3 exists, because a later pact or a recovery has replaced this one.
	Ended bool

	// Begin, Claim and End are the stages of the three records. They say nothing of the writes that followed.
	Begin, Claim, End Stage
}

// Nobody is the token of a claim that only uses a pact up. No member has it.
const Nobody = "nobody"

// Open reports whether either member could still win the pact.
func (p Pact) Open() bool { return p.inForce() && !p.Claimed }

// Spent reports whether the pact is used up without a winner.
func (p Pact) Spent() bool { return p.Token == Nobody }

// WonBy reports whether the member with the token has won.
func (p Pact) WonBy(token string) bool { return p.inForce() && token != "" && p.Token == token }

func (p *Pact) inForce() bool { return p.Known && !p.Ended }

// NewestOwn returns Own, or the listing's reading of that pact if it has a later record. A listing may succeed minutes later.
func (f *Facts) NewestOwn() Pact {
	listed := f.listed(f.Own.ID)
	if listed == nil || f.Own.Ended {
		return f.Own
	}
	if listed.Ended || listed.Known && listed.Claimed && !f.Own.Claimed {
		return *listed
	}
	return f.Own
}

// stages yields the stage of each record that exists.
func (p *Pact) stages(yield func(*Stage) bool) {
	if p.Known && !yield(&p.Begin) || p.Claimed && !yield(&p.Claim) {
		return
	}
	if p.Ended {
		yield(&p.End)
	}
}
