package raft

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync/atomic"
	"syscall"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file has the steps by which a member of a pair makes a pact, claims it, and gives it up. PAIR.md explains them, and proves that
// at most one member can go on alone. takeover.go has that last step.

// pairing is what a member knows as half of a pair. The loop owns all fields but the last two.
type pairing struct {
	// pact is held in memory whenever it may be held on disk. Otherwise giveUp could skip its write.
	pact Pact
	// entitled is set if this member may make itself the only voter. It then has every committed entry, and its partner is not entitled.
	entitled bool
	// ticket names the round that this member has last answered as a follower. It keeps a late call of an earlier round from taking effect.
	ticket  string
	contact contact

	published atomic.Pointer[PairState]
	changed   wait.Signal
}

// PairState is a member's view of its pair.
type PairState struct {
	// Voters is the number of voters. Voting is set if this member is one of them.
	Voters int
	Voting bool
	// Since is an applied index from which on the configuration has not changed. It is that of the last change, or of a later marker.
	Since uint64
	// Partner is the other voter of a pair, or 0.
	Partner uint64
	// Lost is set if the partner has failed, as far as this member can tell.
	Lost bool
	Pact Pact
}

// Solo reports whether this member is the only voter.
func (s PairState) Solo() bool { return s.Voting && s.Voters == 1 }

// MayClaim reports whether the member holds a pact with its present partner.
func (s PairState) MayClaim() bool { return s.Pact.Held() && s.Pact.Partner == s.Partner }

// Pair takes the steps of PAIR.md. A step whose context has ended may still take effect.
type Pair struct{ n *node }

// Pair must be called after Start, on a log with Options.Witnessed.
func (l *Log) Pair() Pair { return Pair{l.node.Load()} }

// State does not block. The channel is closed when the state changes.
func (p Pair) State() (PairState, <-chan struct{}) {
	changed := p.n.pair.changed.Next()
	return *p.n.pair.published.Load(), changed
}

func (n *node) publishPair() {
	conf := n.conf.Load()
	s := PairState{
		Voters: len(conf.GetVoters()), Voting: isVoter(conf, n.id), Since: n.confIndex,
		Partner: n.partner(), Lost: n.pair.contact.lost, Pact: n.pair.pact,
	}
	if old := n.pair.published.Load(); old == nil || *old != s {
		n.pair.published.Store(new(s))
		n.pair.changed.All()
	}
}

// partner returns the other voter of a pair, or 0.
func (n *node) partner() uint64 {
	voters := n.conf.Load().GetVoters()
	if i := slices.Index(voters, n.id); len(voters) == 2 && i >= 0 {
		return voters[1-i]
	}
	return 0
}

// step runs fn on the loop. The caller may read what fn has written only if there is no error.
func (p Pair) step(ctx context.Context, fn func(*node) error) error {
	var failed error
	if err := p.n.do(ctx, func() {
		failed = fn(p.n)
		p.n.publishPair()
	}); err != nil {
		return err
	}
	return failed
}

var errUnsettled = errors.New("the leader or the members are changing")

// Round identifies one attempt to make a pact. Partner is the other member, from the side of the one that takes a step.
type Round struct {
	ID            string
	Term, Partner uint64
}

// checkRound fails unless this member is still in the round's term, and the two are still the only voters. After an election or a change of
// members, an entry could be committed without one of the two. A pact would then let that one go on alone without the entry.
func (n *node) checkRound(r Round) error {
	if r.Partner == 0 || n.partner() != r.Partner || n.rn.BasicStatus().GetTerm() != r.Term {
		return errUnsettled
	}
	if changes, err := n.unappliedChanges(); err != nil || len(changes) > 0 {
		return cmp.Or(err, errUnsettled)
	}
	return n.persistCommitIndex() // a restart must not bring an older configuration back
}

// unappliedChanges returns the changes of members that are persisted, but not applied.
func (n *node) unappliedChanges() (changes []raftpb.ConfChangeI, _ error) {
	last, _ := n.wal.LastIndex() // reads memory and cannot fail
	for next := n.applied.Load() + 1; next <= last; {
		entries, err := n.wal.Entries(next, last+1, flushBytes)
		if err != nil {
			return nil, err
		}
		next += uint64(len(entries))
		for _, e := range entries {
			cc, err := confChangeOf(e)
			if err != nil {
				return nil, err
			}
			if cc != nil {
				changes = append(changes, cc)
			}
		}
	}
	return changes, nil
}

// Release is step 2 of making a pact, on the follower. The follower forgets its old pact before the leader takes the new one.
// Otherwise each could win a pact of its own, and both would go on alone.
func (p Pair) Release(ctx context.Context, r Round) (ticket string, _ error) {
	ticket = rand.Text()
	return ticket, p.step(ctx, func(n *node) error {
		if err := n.checkRound(r); err != nil {
			return err
		}
		none := Pact{Partner: r.Partner, Index: n.applied.Load()}
		if err := n.log.writePact(n.id, none); err != nil {
			return err
		}
		n.pair.pact = none
		n.pair.entitled = false
		n.pair.ticket = ticket
		return nil
	})
}

// Bind is the steps 3 and 4 of making a pact, on the leader. It commits an empty entry, which proves that both members have all earlier
// ones. It then holds the new pact, and returns the pact's index.
func (p Pair) Bind(ctx context.Context, r Round) (uint64, error) {
	var index, confIndex uint64
	err := p.step(ctx, func(n *node) error {
		if err := n.checkRound(r); err != nil {
			return err
		}
		// Another entry may get this index. It is as good, because it has not been sent either.
		last, _ := n.wal.LastIndex()
		index = last + 1
		confIndex = n.confIndex
		return n.rn.Propose(nil)
	})
	for err == nil && p.n.applied.Load() < index {
		_, err = p.n.readIndex(ctx) // takes a round trip
	}
	if err != nil {
		return 0, err
	}
	return index, p.step(ctx, func(n *node) error {
		if n.confIndex != confIndex || ctx.Err() != nil { // the caller may have begun its next round
			return errUnsettled
		}
		return n.hold(r, index)
	})
}

// Accept is step 5 of making a pact, on the follower. The ticket must be that of the last Release.
func (p Pair) Accept(ctx context.Context, r Round, index uint64, ticket string) error {
	return p.step(ctx, func(n *node) error {
		if ticket == "" || ticket != n.pair.ticket {
			return errUnsettled
		}
		return n.hold(r, index)
	})
}

func (n *node) hold(r Round, index uint64) error {
	if err := n.checkRound(r); err != nil {
		return err
	}
	n.pair.pact = Pact{ID: r.ID, Partner: r.Partner, Index: index}
	n.pair.entitled = false
	n.pair.ticket = ""
	return n.log.writePact(n.id, n.pair.pact)
}

// Token begins a claim. The token is durable before the witness sees it, so the member recognizes its own claim after a crash.
// Token writes the file each time, so that a member with a failed disk cannot win against a healthy partner.
func (p Pair) Token(ctx context.Context, pact string) (string, error) {
	var token string
	err := p.step(ctx, func(n *node) error {
		held := &n.pair.pact
		if !held.Held() || held.ID != pact {
			return errUnsettled
		}
		held.Token = cmp.Or(held.Token, rand.Text())
		token = held.Token
		return n.log.writePact(n.id, *held)
	})
	if err != nil {
		return "", err
	}
	return token, nil
}

// Won ends a claim. The member then goes alone as soon as its partner is lost.
func (p Pair) Won(ctx context.Context, pact string) error {
	return p.step(ctx, func(n *node) error {
		// A paused member may learn of its win after it has given the pact up. It may lack committed entries by then.
		if held := n.pair.pact; !held.Held() || held.ID != pact || held.Partner != n.partner() {
			return errUnsettled
		}
		n.pair.entitled = true
		return nil
	})
}

// Demote proposes that the partner becomes a learner, for a planned stop. Raft drops the proposal while another change is pending.
func (p Pair) Demote(ctx context.Context, partner uint64) error {
	return p.step(ctx, func(n *node) error {
		if n.state != raft.StateLeader {
			return drivers.ErrNotLeader
		}
		if partner == 0 || n.partner() != partner {
			return errUnsettled
		}
		return n.rn.ProposeConfChange(confChange(raftpb.ConfChangeAddLearnerNode, partner))
	})
}

// giveUp durably gives up the pact, so that this member cannot go on alone, even after a restart.
//
// A full disk may still let it remove the file, which has the same effect. After other errors the file stays: the next start needs the
// pact's ID to ask the witness whether this disk is an old copy.
func (n *node) giveUp(why string) error {
	n.pair.entitled = false
	n.pair.ticket = ""
	p := n.pair.pact
	if !p.Held() {
		return nil
	}
	p.GivenUp = why
	if err := n.log.writePact(n.id, p); err != nil {
		if !errors.Is(err, drivers.ErrNoSpace) {
			return err
		}
		if removeErr := n.log.removePact(); removeErr != nil {
			return err
		}
	}
	n.pair.pact = p
	return nil
}

// giveUpBefore gives up the pact if rd lets the cluster commit entries without this member. A change of its own role does that, and so does a
// third voter. A marker can hide either. The call must precede the write of rd, or a crash in between would leave the pact held.
func (n *node) giveUpBefore(rd *raft.Ready) error {
	const stoodDown = "it was down or unreachable, and the two members have not agreed on their witness since"
	if rd.Snapshot != nil && !raft.IsEmptySnap(rd.Snapshot) {
		return n.giveUp(stoodDown)
	}
	for _, e := range rd.Entries {
		cc, err := confChangeOf(e)
		if err != nil {
			return err
		}
		if cc == nil {
			continue
		}
		for _, c := range cc.AsV2().GetChanges() {
			switch {
			case c.GetNodeId() == n.id:
				return n.giveUp(stoodDown)
			case c.GetType() == raftpb.ConfChangeAddNode && !onlyVoter(n.conf.Load(), n.id):
				return n.giveUp("the cluster has gained a third voting member since")
			}
		}
	}
	return nil
}

// loadPact must be called before the first write to the Raft log, which ends the doubt about its end.
func (n *node) loadPact() (err error) {
	l := n.log
	if n.pair.pact, err = l.readPact(n.id); err != nil {
		return err
	}
	defer n.publishPair()
	last, _ := n.wal.LastIndex()
	_, mark := l.flushedEnd()
	inDB, _ := decodeMark(mark)
	aloneAfterPair := onlyVoter(l.known.conf, n.id) && isMember(l.known.conf, n.pair.pact.Partner)
	olderThanPact := last < n.pair.pact.Index // an old copy of the Raft log was put back, or the disk has lost synced writes
	switch {
	case aloneAfterPair && olderThanPact:
		return fmt.Errorf("%w: by its Raft log this member is alone, but %s shows that it has had a partner since. %s", drivers.ErrCorrupt, l.pactPath(), joinAgain)
	case !l.opts.Witnessed:
		return n.giveUp("it has run without --witness")
	case n.pair.entitled: // the only voter
		return nil
	case l.endUncertain:
		return n.giveUp("a crash has left the end of its Raft log uncertain, so it may lack the last writes")
	case olderThanPact, last < inDB.index:
		return n.giveUp("its Raft log is older than its other files")
	}
	return nil
}

// Pact is a member's side of a pact; see PAIR.md. Without an ID it is no pact, but may name the last partner.
type Pact struct {
	ID      string `json:"id"`
	Partner uint64 `json:"partner"`
	// Index is the Raft entry that both members had when the pact was made. A later pact has a higher one.
	Index uint64 `json:"index"`
	// Token is set once the member may have claimed the pact.
	Token string `json:"token,omitempty"`
	// GivenUp says why the member no longer holds the pact, or is empty.
	GivenUp string `json:"given-up,omitempty"`
}

// Held reports whether the member has a pact, and has not given it up.
func (p Pact) Held() bool { return p.ID != "" && p.GivenUp == "" }

// pactFile is the content of the file. It names its member, because it stays in a --wal-dir when the server joins anew.
type pactFile struct {
	Version int    `json:"version"`
	Member  uint64 `json:"member"`
	Pact
}

const pactVersion = 1

func (l *Log) pactPath() string { return datadir.Pact.Beside(l.opts.Dir) }

// HasPact reports whether the member with the Raft log in dir has a pact, held or not.
func HasPact(dir string) bool {
	_, err := os.Stat(datadir.Pact.Beside(dir))
	return err == nil
}

// readPact returns this member's pact. Having none is always safe, so it ignores a file that it does not understand.
func (l *Log) readPact(member uint64) (Pact, error) {
	data, err := os.ReadFile(l.pactPath())
	if errors.Is(err, fs.ErrNotExist) {
		return Pact{}, nil
	}
	if err != nil {
		return Pact{}, err
	}
	var f pactFile
	if json.Unmarshal(data, &f) != nil || f.Version != pactVersion || f.Member != member {
		l.logger.Info("removing a pact that this member cannot use", "file", l.pactPath())
		return Pact{}, l.removePact()
	}
	return f.Pact, nil
}

// writePact replaces the file. After an error or a crash the file is the old or the new one.
func (l *Log) writePact(member uint64, p Pact) error {
	data, err := json.Marshal(pactFile{pactVersion, member, p})
	if err != nil {
		return err
	}
	return pactError(datadir.WriteFile(l.pactPath(), data))
}

func (l *Log) removePact() error { return pactError(datadir.Remove(l.pactPath())) }

func pactError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fmt.Errorf("%w: write the pact: %w", drivers.ErrNoSpace, err)
	}
	return fmt.Errorf("write the pact: %w", err)
}
