package start

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
)

const (
	// silenceGrace is how long a vacant majority waits for silent members.
	silenceGrace = 30 * time.Second
	// firstListen is how long a founder listens. A running member dials every second, or up to a fifth later.
	firstListen = 1300 * time.Millisecond
)

// ErrBackedUp is the reason why a server without --restore-if-empty waits beside a backup.
var ErrBackedUp = errors.New("the destination holds the backup of an earlier store")

// Gated marks the reasons for which the gate makes a server wait.
type Gated struct{ Why error }

func (g Gated) Error() string { return g.Why.Error() }

func (g Gated) Unwrap() error { return g.Why }

func hold(why error) Step { return wait(Gated{why}) }

// MayHaveEvidence reports whether the gate has anything to ask. If it has not, the server begins a store at once.
func (s *Settings) MayHaveEvidence() bool { return s.HasBackup || s.HasPeerPort || s.HasPKI }

// gate comes before every founding and every automatic restore. An empty data directory looks the same at a first start and after the loss
// of a disk. In the second case a new store would show clients no keys, or old ones, while the real data is elsewhere. So a store begins
// only if nothing shows an earlier one. The evidence is:
//
//   - a member with data that answers, or that calls the peer port. A founder that has no data yet is no evidence.
//   - a backup of any kind in the destination, or a destination that cannot be read.
//   - a --pki-dir that has no permission to begin a store. Clients trust its certificates already.
//
// With evidence the server joins or restores if its flags allow that. Otherwise it waits, and names each way on.
// With --peers, all peers have said that they are empty before the gate is asked.
func (f *Facts) gate() Step {
	static := !f.NoFiles && len(f.Peers) == 0
	switch {
	case f.HasData: // the store was begun in error: see watchForEarlier in package cluster
		return hold(fmt.Errorf("this server has begun an empty store, and a member of an earlier store has called it since. %s. "+
			"Before that start, move %s away: it has the writes that this server has taken meanwhile. "+
			"To keep this store instead, stop the earlier members for good, and remove %s",
			replaceMember, datadir.MemberDir(f.DataDir), datadir.Called.In(f.DataDir)))
	case f.RestoreIfEmpty && static && f.Others == 0 && f.Existing:
		return exit(errors.New("--initial-cluster-state=existing needs the other members in --initial-cluster"))
	case f.RestoreIfEmpty && static && f.Others > 0 && f.Force:
		return exit(errors.New("--force-new-cluster needs a member that has data: remove the flag"))
	case f.HasBackup && f.Backup == nil:
		return do(ListBackup)
	case f.HasPeerPort && f.Founders == nil:
		return do(AskFounders)
	}
	backup, v := cmp.Or(f.Backup, new(Backup)), f.Founders.vacancy()
	beginsAlone, called := f.HasPeerPort && f.Others == 0, f.Dir.Has(datadir.Called)
	switch {
	case f.RestoreIfEmpty && v.joinable != nil:
		// A running cluster lists this server as a member that has never run. The server gets a copy from the leader, so a late member
		// needs no backup, and cannot restore another moment than the others did.
		return f.Founders.join(Begin, []Answer{*v.joinable})
	case beginsAlone && f.Caller != "" && !called:
		// The calls end when the operator removes this member. It must not begin a store then, not even after a restart.
		return do(NoteCall)
	case called && f.Others == 0: // the other founders can speak for themselves
		return hold(fmt.Errorf("a member of an earlier store has called this server, so that store has data elsewhere. %s. "+
			"If all its members are gone for good, move %s away", replaceMember, datadir.MemberDir(f.DataDir)))
	case beginsAlone && len(backup.Fellows) > 0:
		// The flags name no other member, but the backup does. Those members may only be down.
		return hold(fmt.Errorf("the backup is of a cluster with %s, which may have newer data. Start those members. "+
			"If they have lost their data too, restore all members with keelson restore", strings.Join(backup.Fellows, ", ")))
	case f.RestoreIfEmpty && backup.Found:
		return f.mayRestore(v)
	}
	return f.mayFound(backup, v)
}

const replaceMember = "Replace this member (etcdctl member remove, etcdctl member add), and start it with the flags that etcdctl prints. " +
	"If the others have no quorum, first see docs/emergencies/no-leader.md"

// mayFound is the part of the gate for a server that restores nothing.
func (f *Facts) mayFound(backup *Backup, v vacancy) Step {
	if founders := f.Founders; founders != nil && !f.Existing {
		self := raft.Identity{Cluster: founders.Cluster, Member: founders.Self.ID}
		if err := LostData(self, founders.Self.PeerURLs, founders.Answers); err != nil {
			return exit(err)
		}
		if founders.expected() { // the others have founded the cluster without this server, so the calls and the backup are its own
			return do(Begin)
		}
	}
	switch {
	case f.Caller != "" && !f.Founders.areFounding():
		return hold(fmt.Errorf("a member at %s calls this server, so its cluster still runs. %s. To bootstrap a new cluster instead, stop all its members", f.Caller, replaceMember))
	case backup.Unusable != nil:
		return hold(backup.Unusable)
	case backup.Found:
		return hold(ErrBackedUp)
	case len(v.vacant) > 0: // this server would found an empty cluster while the others restore
		return hold(fmt.Errorf("this server sees no backup, but %s can see one: give all members the same destination", strings.Join(v.vacant, ", ")))
	case f.HasPKI && !f.MayBegin:
		return hold(ErrHadStore)
	case f.HasPeerPort && f.Listened < firstListen:
		return hold(Transient{errListening})
	}
	return do(Begin)
}

// ErrHadStore is the reason why a server with a --pki-dir waits, although it has found no other trace of a store.
var ErrHadStore = errors.New("its certificates belong to an earlier store, whose clients would find an empty one here")

// mayRestore is the part of the gate for --restore-if-empty with a backup. The store must have stopped: its backup stands still, and no
// server that the backup names answers. A restore beside a running store would begin a second history, without the newest writes.
//
// Without --peers the members of --initial-cluster must agree too. A member that has no data and sees a backup is "vacant". It says so on
// its peer port, until its restore is complete. A member restores only if a majority says that it is vacant, with the same members and
// token. Then the old cluster has lost its quorum. Silence proves nothing, and never counts.
//
// Several members may restore at once. Each lists the backup before it asks the others. A new timeline needs a majority with data,
// and a member with data never becomes vacant by itself. So a listing that a vacant majority confirms is older than the new timeline,
// and all those members restore the same log. If their logs differ all the same, the peer port keeps them apart (R8 in package raft).
func (f *Facts) mayRestore(v vacancy) Step {
	switch silent := strings.Join(v.silent, ", "); {
	case f.Backup.Unusable != nil:
		return hold(f.Backup.Unusable)
	case !f.HasPeerPort: // nobody else must agree
	case v.obstacle != nil: // a member answers with data, and does not expect this server
		return hold(v.obstacle)
	case f.Caller != "": // the calls reveal a cluster that --initial-cluster does not describe, such as one that has grown from this server
		return hold(fmt.Errorf("a member at %s calls this server, so its cluster still runs. %s", f.Caller, replaceMember))
	case !f.Founders.VacantMajority():
		all := f.Others + 1
		return hold(fmt.Errorf("the cluster may still run: %d of its %d members must say that they have no data, and these do not: %s. Start them with --restore-if-empty", all/2+1, all, silent))
	case silent != "" && f.Founders.MajorityFor < silenceGrace:
		return hold(fmt.Errorf("a quorum of the members has no data, and waits %v for members that may have newer data than the backup: %s", silenceGrace, silent))
	case f.Listened < CallInterval:
		return hold(errListening)
	}
	if f.Backup.InUse != nil {
		return hold(f.Backup.InUse)
	}
	return do(Restore)
}
