// Package start decides what a server does at its start. Read this file from Next downwards. gate.go decides whether a store may
// begin. Facts explains the fields, and founders.go and package selfmanage interpret the answers of other servers.
//
// Next is a pure function of Facts, and returns one step. One loop, in server/starter.go, carries the step out, adds what
// it has learned to the facts, and calls Next again. The scripts in testdata show such conversations. ../README.md has a diagram of
// the states. The rules for --peers are in server/selfmanage/DESIGN.md.
//
// The package must not know a clock, a disk or the network.
package start

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// State is where a server stands in its life. Without --peers it is always Member or Beginning.
type State string

const (
	Empty      State = "empty"      // it has no data, and waits to found or join a cluster
	Beginning  State = "beginning"  // it has no data, and looks for signs of an earlier store
	Member     State = "member"     // it has data, or may make them
	Former     State = "former"     // it has the data of a removed member
	Damaged    State = "damaged"    // it has data on which no member can run
	Superseded State = "superseded" // it has given way to another history
	Misplaced  State = "misplaced"  // it has the volume of another member
	Recovering State = "recovering" // it has accepted "keelson member recover"
)

// Action is the kind of a Step.
type Action string

const (
	// These steps find something out.
	Inspect     Action = "inspect"      // look at the directories
	Examine     Action = "examine"      // read the data of a Damaged or a Superseded server
	AskPeers    Action = "ask peers"    // survey --peers
	AskFounders Action = "ask founders" // listen on the peer port, and ask the others in --initial-cluster for their members
	ListBackup  Action = "list backup"  // list the backup's destination. With a backup to restore, say "vacant" on the peer port
	NoteCall    Action = "note call"    // write the note Called
	NoteOther   Action = "note other"   // update Kept and the note Superseded with the history that serves now
	Discover    Action = "discover"     // get --initial-cluster by discovery, or from the file of an earlier start

	// These steps lead to another state.
	AskToJoin Action = "ask to join" // ask the leader for an Admission. Then set old data aside. After a refusal, wait
	BeFounder Action = "be founder"  // set MayFound, and choose random IDs
	Restore   Action = "restore"     // restore the newest moment of the backup. If the backup grows meanwhile, wait
	Begin     Action = "begin"       // keep the step's Admission. Without one, set MayBeEmpty
	Supersede Action = "supersede"   // write the note Superseded, and keep the step's reason as the doubt of Remains
	GiveUp    Action = "give up"     // write the note Removed
	DropOrder Action = "drop order"  // remove the note Recovering

	// Claim locks the --wal-dir, and makes the member directory. It exits on the data of etcd, kine or a host, and during a restore or
	// a repair. Each of the next four steps then opens the log, and the store is loaded. If the files are in use, the start tries again
	// for 30 seconds.
	Claim   Action = "claim"
	Found   Action = "found"   // make the Raft log of a new cluster first
	Join    Action = "join"    // make an empty Raft log for the step's Admission first
	Open    Action = "open"    // use the files as they are. With Force, exit if another member answers, and else remove all others
	Recover Action = "recover" // like Open, but remove all other members without asking them, and raise the revision
	// These two give a loaded database a Raft log.
	Adopt Action = "adopt" // it never had one
	Force Action = "force" // it has lost it. Exit if another member answers

	// Wait reports the reason, answers the peers and the operator (see Judge), and forgets what was Heard.
	Wait Action = "wait"
	// Exit ends the start with the reason. The process exits, unless the reason is a Transition or damage: see After.
	Exit Action = "exit"
	// Serve ends the start, and Raft begins. The member still stops if its log shows its own removal, if a founder shows that an empty
	// Raft log was rolled back (LostData), if the initial corruption check fails, or if its partner has another history.
	// It then runs until it is stopped, or until one of the Transitions in ../README.md.
	Serve Action = "serve"
)

// State returns the server's state. The first case that holds decides.
func (f *Facts) State() State {
	managed := len(f.Peers) > 0
	needsData := !f.HasData && f.Admission == nil && !f.MayBeEmpty
	joins := f.Existing && !f.NoFiles && !f.RestoreIfEmpty // a server that only joins begins nothing, and needs no gate
	switch {
	case f.Evicted:
		return Member // it opens no port, and asks nobody
	case f.Ended.To == Misplaced:
		return Misplaced
	case managed && f.Dir.Has(datadir.Removed):
		return Former
	case f.Ended.To == Damaged:
		return Damaged
	case managed && needsData && !f.MayFound:
		return Empty
	case f.HasData && f.Dir.Has(datadir.Called): // it has begun a store in error, and the gate holds it
		return Beginning
	case needsData && f.MayHaveEvidence() && !f.Discovers && !joins:
		return Beginning
	case managed && (f.Ended.To == Recovering || f.Dir.Has(datadir.Recovering) || f.Dir.Has(datadir.Forcing)):
		// The notes carry the order across a crash. Half a recovery must not start as an ordinary member.
		return Recovering
	case managed && f.Dir.Has(datadir.Superseded):
		return Superseded
	}
	return Member
}

// Next returns the server's next step. It does not change the facts.
func Next(f *Facts) Step {
	switch {
	case f.Dir == nil:
		return do(Inspect)
	case f.Store != nil: // the last phase: the log is open, and the store is loaded
		return f.checkStore()
	case f.Evicted:
		return wait(f.evicted())
	}
	switch state := f.State(); {
	case state == Empty, state == Former, state == Damaged:
		return f.findCluster()
	case state == Beginning:
		return f.gate()
	case f.NoMember: // the log is not in a data directory, or the caller opens it
		return do(Serve)
	case state == Misplaced:
		return wait(f.parked())
	case state == Superseded && f.Kept != nil: // Examine has read its data
		return f.keepOrGiveUp()
	case !f.Claimed:
		return do(Claim)
	case state == Superseded:
		return do(Examine)
	case state == Recovering:
		return f.resumeRecovery()
	}
	return f.openLog()
}

func (f *Facts) evicted() condition.Condition {
	return condition.Condition{
		Name: condition.Evicted, Text: "this machine was evicted from its cluster, or another one has joined under its name. It keeps its data, and serves no clients",
		Plan: remedy.Do(remedy.Stop()),
	}
}

func do(a Action) Step    { return Step{Action: a} }
func wait(why error) Step { return Step{Action: Wait, Why: why} }
func exit(why error) Step { return Step{Action: Exit, Why: why} }

// CallInterval is longer than the time between two calls of a running member, which dials every second.
const CallInterval = 5 * time.Second

var errListening = errors.New("the server listens for a few seconds, in case members of a running cluster call it")

// findCluster is for a server with --peers that is no member. It joins a cluster that has a leader. Only an Empty one may found.
func (f *Facts) findCluster() Step {
	rank, damaged := f.Peers.Rank(f.Name), f.State() == Damaged
	switch {
	case f.Force:
		return exit(errors.New("--force-new-cluster needs a member with intact data, but this server has no data, was removed from its cluster, or has damaged data: remove the flag"))
	case damaged && f.Remains == nil:
		return do(Examine)
	case rank < 0:
		return wait(selfmanage.NotListed(f.Name))
	case len(f.Surveys) == 0:
		return do(AskPeers)
	case damaged:
		return f.replaceDamaged(f.Surveys[0])
	}
	first := f.Surveys[0]
	switch led, err := first.Led(); {
	case err != nil:
		return wait(err)
	case led != nil:
		return f.askToJoin(led)
	case first.HasMember():
		return wait(Transient{errors.New(first.Outage(selfmanage.Observer{Site: f.Site}).Advice())})
	}
	// No member answers. To rule out a second cluster, only the first peer founds, and only if all peers answer, are empty and have the
	// same flags, in two surveys. It also listens for members that its --peers lacks.
	switch err := first.Vacant(f.Terms); {
	case err != nil && f.RestoreIfEmpty && len(first.Silent()) > 0:
		return wait(Transient{fmt.Errorf("%w. %s", err, selfmanage.RestoreAlone)})
	case err != nil:
		return wait(Transient{err})
	case rank > 0:
		return wait(Transient{fmt.Errorf("all peers are empty, and %s bootstraps the cluster: see its log", f.Peers[0].Name)})
	case f.Caller != "":
		return wait(Transient{fmt.Errorf("all peers are empty, but a member at %s connects to this server, so a cluster exists: add its members to --peers", f.Caller)})
	case f.Listened < CallInterval:
		return wait(Transient{errListening})
	case len(f.Surveys) == 1:
		return do(AskPeers)
	}
	if err := selfmanage.MayFound(first, f.Surveys[1], f.Terms); err != nil {
		return wait(err)
	}
	// The server stays Empty while the gate holds it, so it can still join a cluster that comes back.
	if step := f.gate(); step.Action != Begin && step.Action != Restore {
		return step
	}
	return do(BeFounder)
}

// askToJoin turns to the leader that a member knows. A spare, which --peers lists after the cluster's wanted size, waits.
func (f *Facts) askToJoin(led *peerspb.State) Step {
	rank := f.Peers.Rank(f.Name)
	switch err := selfmanage.CheckWanted(f.Name, rank, int(led.Wanted)); {
	case err == nil || led.Wanted == 0:
	case f.SizeForMachines > 0:
		return wait(Transient{f.Surveys[0].Spare(rank, f.SizeForMachines)})
	default:
		return wait(err)
	}
	urls := led.PeerUrls
	if led.Leader != led.Member {
		i := slices.IndexFunc(led.Members, func(m *peerspb.Member) bool { return m.Id == led.Leader })
		if i < 0 || len(led.Members[i].PeerUrls) == 0 {
			return wait(Transient{fmt.Errorf("%s does not know the leader's URL yet", led.Name)})
		}
		urls = led.Members[i].PeerUrls
	}
	return Step{Action: AskToJoin, Cluster: led.Cluster, LeaderURLs: urls}
}

// replaceDamaged lets a damaged server join anew, but only if a leader has all its writes. Joining sets the data aside, and the data may be
// the only copy. If the leader lacks writes, the server is superseded. In all other cases it waits for the operator.
func (f *Facts) replaceDamaged(survey selfmanage.Survey) Step {
	led, obstacle := leaderForDamaged(survey)
	switch {
	case obstacle != nil:
	case f.Changed: // a repair or a late mount may have brought writes that the leader was not asked about
		obstacle = errors.New("the files have changed since this server read them: restart it")
	case f.Rejoined && f.Remains.Doubt == nil: // a lasting fault would change the members without end, and delete what was set aside
		obstacle = errors.New("the damage has come back since this server rejoined")
	default:
		remains := *f.Remains
		remains.Diverged = f.Ended.Diverged
		obstacle = remains.CoveredBy(survey.Leader(led))
	}
	switch {
	case obstacle == nil:
		return f.askToJoin(led)
	case errors.Is(obstacle, selfmanage.ErrAhead) && f.Remains.Doubt == nil:
		return Step{Action: Supersede, Why: obstacle, Leader: survey.Leader(led)}
	}
	return wait(condition.Condition{
		Name: condition.DamagedMember, Text: "this member cannot run on its data, and keeps it: " + obstacle.Error(), Plan: f.planForDamaged(survey),
	})
}

func leaderForDamaged(survey selfmanage.Survey) (*peerspb.State, error) {
	led, err := survey.Led()
	if led == nil && err == nil {
		err = errors.New("no peer has a leader, so this data may be the only copy of some writes")
	}
	return led, err
}

// keepOrGiveUp is for a member that has given way to another history. It gives up its data only if that history is proved to have all its
// writes. Otherwise it keeps the data, serves nobody, and waits for the operator.
func (f *Facts) keepOrGiveUp() Step {
	switch {
	case f.Force: // the flag revives nobody, and holds only for the first run
		return exit(&Transition{To: Superseded, Why: f.Kept.Why})
	case !f.Kept.Wrote:
		return do(GiveUp)
	case len(f.Surveys) == 0:
		return do(AskPeers)
	case f.Surveys[0].IsAheadOf(f.Kept.Whole):
		return do(GiveUp)
	}
	if led, _ := f.Surveys[0].Led(); led != nil && f.Kept.isOutdatedBy(led) { // of several clusters none counts
		return Step{Action: NoteOther, Leader: led}
	}
	return wait(f.parked())
}

// isOutdatedBy ignores most writes of the other history, because each note costs a sync. A recovery's raise leaves room for them.
func (k *Kept) isOutdatedBy(led *peerspb.State) bool {
	const revisions = lineage.RestoreDistance / 1000
	return led.Revision > k.OtherRevision+revisions || lineage.Decode(led.Lineage).Current().ID != k.Other.Current().ID
}

// parked returns the condition of a Superseded or Misplaced server.
func (f *Facts) parked() condition.Condition {
	if f.State() == Misplaced {
		return f.wrongVolume(f.Ended.Own.VolumeOf)
	}
	text := f.Kept.Why + "; this member may have writes that the other history lacks"
	loss, lacked := f.Kept.Other.LossTo(f.Kept.Applied), f.Kept.Applied.LossTo(f.Kept.Other)
	if loss != (lineage.Loss{}) {
		text = fmt.Sprintf("%s; this member has %s, which the other history lacks", f.Kept.Why, loss)
	}
	if text += ", so it keeps its data and does not serve"; lacked != (lineage.Loss{}) {
		text += ". " + lacked.In("The other history")
	}
	return condition.Condition{Name: condition.Superseded, Text: text, Plan: f.planForSuperseded()}
}

// resumeRecovery goes on with a recovery. Unless this process has just accepted the order as a member, any time may have passed, so the
// others may have a leader again. Going on would then make a second cluster.
func (f *Facts) resumeRecovery() Step {
	switch {
	case f.Ended.To == Recovering:
		return do(Recover)
	case len(f.Surveys) == 0:
		return do(AskPeers)
	}
	switch i := slices.IndexFunc(f.Surveys[0], func(a selfmanage.Answer) bool { return a.State.GetLeader() != 0 }); {
	case i < 0:
		return do(Recover)
	case f.Dir.Has(datadir.Forcing): // the Raft log may have been changed
		return exit(fmt.Errorf("this member was stopped while it became a cluster of its own, and now %v, which has a leader. "+
			"To join that cluster, move this server's data away. To continue with this data instead, stop the other servers and move their data away", f.Surveys[0][i]))
	default:
		return Step{Action: DropOrder, Leader: f.Surveys[0][i].State}
	}
}

// openLog is for a Member. With data it asks nobody. With --peers, --initial-cluster has only this server.
func (f *Facts) openLog() Step {
	switch why := f.Dir.WhyWithheld(); {
	case why != "" && !f.Force:
		return exit(fmt.Errorf("%s. Start it with --peers again, or replace it as docs/advanced/by-hand.md#change-the-members says. "+
			"To make a cluster of its own from this data, stop the other members, and start it once with --force-new-cluster", why))
	case f.Discovers:
		return do(Discover)
	case f.Dir.Has(datadir.RaftLog): // a founder may have stopped before the log listed the initial members
		return Step{Action: Open, AsFounder: f.Others > 0 && !f.Existing}
	case f.Dir.Has(datadir.Database):
		return do(Open)
	case f.Admission != nil:
		return Step{Action: Join, Admission: f.Admission}
	case !f.Existing: // the gate has let it pass
		return Step{Action: Found, AsFounder: f.Others > 0}
	case f.Founders == nil:
		return do(AskFounders)
	}
	// It exits unless a member lists this server as one that has never run. It waits while the members have different IDs for it.
	return f.Founders.join(Join, f.Founders.Answers)
}

// checkStore has the decisions that need the members in the database.
func (f *Facts) checkStore() Step {
	s := f.Store
	forced := f.Force || f.State() == Recovering
	members := s.Index.Members()
	named := slices.DeleteFunc(slices.Clone(members), func(m *mvcc.Member) bool { return m.Name != f.Name })
	neverSaved := len(members) == 0 && s.Index.End.Position == 0
	hasOthers := len(f.Peers) > 1 || f.Others > 0 || f.Existing
	// A server on another member's volume would vote under that member's ID, perhaps beside that member.
	owner := s.Index.MemberByID(s.Member)
	misplaced := s.HasRaftLog && owner != nil && !forced && f.isAnother(owner, named)
	switch {
	case misplaced && len(f.Peers) == 0:
		return exit(f.wrongVolume(owner.Name))
	case misplaced: // it begins again and waits, so that the others can say why
		own := &peerspb.State{Phase: peerspb.State_MISPLACED, Name: f.Name, PeerUrls: f.PeerURLs, Cluster: s.Cluster, VolumeOf: owner.Name}
		return exit(&Transition{To: Misplaced, Why: f.wrongVolume(owner.Name).Text, Own: own})
	case s.HasRaftLog:
		return do(Serve)
	case neverSaved && hasOthers && !forced:
		// A new member has lost its Raft log before its first save. Adopt would make it a second cluster.
		return exit(fmt.Errorf("%w (looked for in %s)", errUnsaved, f.Dir.RaftDir()))
	case len(members) <= 1 && !s.HadRaftLog: // a restore, or a single server of an older version
		return do(Adopt)
	case forced && len(named) == 1: // even an only member needs the name: it may be another server, which has removed this one
		return Step{Action: Force, Cluster: named[0].ClusterID, Member: named[0].ID}
	default: // the Raft log is lost, or --wal-dir is missing
		return exit(fmt.Errorf("%w (looked for in %s)", f.lacksRaftLog(members), f.Dir.RaftDir()))
	}
}

// isAnother reports whether the flags describe another server than the owner of the data. A member may get a new name, or new URLs, or
// both. So it is not enough that they differ: the flags must be those of a server that exists beside the owner.
func (f *Facts) isAnother(owner *mvcc.Member, named []*mvcc.Member) bool {
	isHere := func(m *mvcc.Member) bool { return overlap(m.PeerURLs, f.AdvertisedURLs) }
	if owner.Name == "" || owner.Name == f.Name || isHere(owner) {
		return false
	}
	return f.Peers.Rank(owner.Name) >= 0 || slices.ContainsFunc(named, isHere)
}

func (f *Facts) wrongVolume(owner string) condition.Condition {
	return condition.Condition{
		Name: condition.WrongVolume,
		Text: fmt.Sprintf("this volume belongs to %s: %s has the data of the member %[1]s, and this server is %[3]s", owner, f.DataDir, f.Name),
	}
}

// TakesOrders reports whether a waiting server answers "keelson member accept" and "keelson member recover".
func (f *Facts) TakesOrders() bool {
	state := f.State()
	return state == Superseded || state == Misplaced || state == Damaged && f.Peers.Rank(f.Name) >= 0
}

// Judge returns a waiting server's refusal of an order, or else a description of the data at stake. The survey must be new, and must
// have the server's own state. An accepted order makes the server Former or Recovering.
func (f *Facts) Judge(order datadir.Order, survey selfmanage.Survey) (stake string, refusal error) {
	switch state := f.State(); {
	case state == Misplaced:
		return "", f.parked()
	case state == Damaged && order != datadir.Accept:
		return "", errors.New("this server's data is damaged, so it cannot recover: see keelson repair, and the logs of the other servers")
	case state == Damaged:
		if _, err := leaderForDamaged(survey); err != nil {
			return "", fmt.Errorf("this server keeps its data: %w", err)
		}
		return "this server's data is damaged, and may have writes that the cluster lacks", nil
	case order == datadir.Accept:
		if led, err := survey.Led(); led == nil {
			return "", cmp.Or(err, fmt.Errorf("no peer has a leader, so this server keeps its data: %v. "+
				"If a server has just started or recovered, try again in a few seconds. "+
				"Otherwise start the servers of the history that you keep, or run keelson member recover --accept-loss on one of them", survey))
		}
	default:
		if refusal = survey.MayRevive(f.Kept.Own); refusal == nil && order != datadir.RecoverWithLoss {
			refusal = errors.New("the cluster has continued without this member. A recovery from this member would lose every write that the cluster " +
				"has accepted since. To accept that, give --accept-loss")
		}
	}
	return fmt.Sprintf("this server has revision %d: %s", f.Kept.Own.GetRevision(), f.parked().Text), refusal
}

// Introduce returns what a waiting server with --peers says on its peer port: its state in a survey, and its refusal of other calls.
func (f *Facts) Introduce() (own *peerspb.State, refusal string) {
	phases := map[State]peerspb.State_Phase{Empty: peerspb.State_EMPTY, Former: peerspb.State_FORMER, Damaged: peerspb.State_DAMAGED}
	switch state := f.State(); state {
	case Superseded:
		return f.Kept.Own, f.Name + " does not serve: " + f.parked().Text
	case Misplaced:
		return f.Ended.Own, f.Name + " does not serve: " + f.parked().Text
	default:
		return &peerspb.State{Phase: phases[state], Name: f.Name, PeerUrls: f.PeerURLs, Terms: f.Terms},
			f.Name + " is not a member, and waits to bootstrap or join a cluster"
	}
}

// A Transition ends the run of a server with --peers, which then begins again in the same process. It is no failure.
// Empty, Former and Superseded also show in the directory, and only that counts at the next start.
type Transition struct {
	To  State
	Why string
	// Own is what a Misplaced server tells its peers.
	Own *peerspb.State
	// Diverged is set if a Damaged server has met another history than its own.
	Diverged bool
	// Unsaved is set if a Damaged server has an empty database, and no Raft log.
	Unsaved bool
}

func (t *Transition) Error() string { return t.Why }

// Evidence returns the error of a Damaged server without its advice, which would mislead once the server has replaced its data.
// A driver's advice follows the first sentence, and this package's follows a colon.
func (t *Transition) Evidence() string {
	why, _, _ := strings.Cut(strings.ReplaceAll(t.Why, "\n", "; "), ". ")
	for _, d := range damages {
		fact, _, advises := strings.Cut(d.Error(), ": ")
		if before, _, found := strings.Cut(why, fact); advises && found {
			return before + fact
		}
	}
	return why
}

// damages are the errors that a restart on the same files would meet again.
var damages = []error{
	drivers.ErrCorrupt, drivers.ErrForeign, drivers.ErrDiverged, ErrOutvoted,
	ErrNoRaft, ErrLostRaft, ErrOtherRaft, // the Raft log is missing
	ErrBootstrapped, ErrRemovedFounder, ErrAdded, // the Raft log is as a restore left it, but the cluster has gone on
}

// After takes the error that has ended a run or its start. It returns nil if the process must exit.
//
// A member that cannot run on its files becomes Damaged, and does not exit. It keeps answering surveys, so the others know that data
// exists, and it can join anew. An only peer has nobody to join, and --force-new-cluster asks for exactly this data.
func (f *Facts) After(ended error) *Transition {
	mayRejoin := f.Claimed && len(f.Peers) > 1 && !f.Force
	if mayRejoin && slices.ContainsFunc(damages, func(d error) bool { return errors.Is(ended, d) }) {
		return &Transition{To: Damaged, Why: ended.Error(), Diverged: errors.Is(ended, drivers.ErrDiverged), Unsaved: errors.Is(ended, errUnsaved)}
	}
	t, _ := errors.AsType[*Transition](ended)
	return t
}
