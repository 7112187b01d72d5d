package selfmanage

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/remedy"
)

// RestoreAlone is the advice for a restore that cannot wait for all peers.
const RestoreAlone = "If a machine is lost for good, run keelson restore --alone on one stopped, empty server, which then serves without the others"

// Uncompared is the peerspb.Backup.Unknown of a member that will soon have compared its data with the backup. Members send it to each other.
const Uncompared = "it has not been compared yet"

// AwaitComparison returns the step that stands in for a recovery until then.
func AwaitComparison(member string) remedy.Step {
	return remedy.Wait(member + " has compared its data with the backup").Noting("This plan then changes")
}

// Outage explains why a server finds no leader.
type Outage struct {
	// Why says what is wrong, and Plan what the operator can do.
	Why  string
	Plan remedy.Plan
	// Newest is the ID of the only member that may recover. It is 0 if none may.
	Newest uint64
	// Lossy is set if a backup, or a superseded or damaged server, may have newer data than Newest. A recovery then needs --accept-loss.
	Lossy bool
	// Backup is set if that is a backup.
	Backup *peerspb.Backup
}

// Advice returns the cause and the plan, for a log or an error.
func (o Outage) Advice() string { return o.Why + ". " + o.Plan.String() }

// Observer is the server that examines an outage.
type Observer struct {
	Site
	// Cluster is the ID of its cluster. 0 stands for the cluster of the first member that answers.
	Cluster uint64
	// Pair is set for a member of a pair, whose partner may have taken over.
	Pair bool
}

// Outage examines a cluster without a leader. A member of the cluster must be in the survey.
func (s Survey) Outage(o Observer) Outage {
	all := s.where(Answer.isMember)
	cluster := cmp.Or(o.Cluster, all[0].State.Cluster)
	self := s.where(func(a Answer) bool { return a.Name == o.Name })
	for _, a := range all {
		switch {
		case a.State.Leader == 0:
		case a.State.Cluster == cluster:
			return Outage{
				Why:  fmt.Sprintf("the cluster has a leader, according to %s, but the leader cannot reach this server", a.Name),
				Plan: remedy.Do(Connect(self.Peers())...),
			}
		default:
			return Outage{
				Why:  fmt.Sprintf("%v, which has a leader. This server has the data of cluster %x", a, cluster),
				Plan: remedy.If("that data is not needed", o.Discard(a.State, self)...).Losing(OnlyOn(o.Name)),
			}
		}
	}
	own := all.where(func(a Answer) bool { return a.State.Cluster == cluster })
	newest := slices.MaxFunc(own, byAge)
	if len(newest.State.Members) == 0 {
		plan := remedy.Do(remedy.Wait("the other members have elected a leader"))
		if silent := s.Silent(); len(silent) > 0 {
			plan = Bring(silent.Peers())
		}
		return Outage{Why: fmt.Sprintf("the cluster has no leader, and %s has not received its data yet", newest.Name), Plan: plan}
	}
	running, silent, lost := s.sortVoters(newest.State)
	voters := len(running) + len(silent) + len(lost)
	if len(running) > voters/2 {
		return Outage{
			Why:  fmt.Sprintf("%d of the %d voting members are running, but have elected no leader", len(running), voters),
			Plan: remedy.Do(Connect(running.Peers())...).OrIf("a member's disk hangs", remedy.RepairDisk("that member")),
		}
	}
	if misplaced := s.where(func(a Answer) bool { return a.misplacedIn(cluster) }); len(misplaced) > 0 {
		names := misplaced.Names()
		return Outage{
			Why:  fmt.Sprintf("the cluster has no leader, because volumes are mixed up: %v", misplaced),
			Plan: remedy.Do(remedy.Stop().On(names...), remedy.Mount(OwnVolume, remedy.DataDirectory).On(names...), remedy.Start().On(names...)),
		}
	}
	q := lostQuorum{Observer: o, survey: s, newest: newest, silent: silent, voters: voters, mayReturn: len(running)+len(silent) > voters/2}
	return q.outage(fmt.Sprintf("the cluster has lost quorum, and serves no clients: only %d of its %d voters are running with their data; %v",
		len(running), voters, slices.Concat(lost, silent)))
}

// OwnVolume is what a server with another's volume must mount.
const OwnVolume = "the server's own volume"

// lostQuorum describes a cluster in which too few voters run with their data.
type lostQuorum struct {
	Observer
	survey, silent Survey
	newest         Answer
	voters         int
	// mayReturn is set if the silent voters would complete a quorum.
	mayReturn bool
}

func (q lostQuorum) outage(why string) Outage {
	name, revision, backup := q.newest.Name, q.newest.State.Revision, q.newest.State.Backup
	kept, damaged := q.survey.where(Answer.isSuperseded), q.survey.where(Answer.isDamaged)
	switch {
	case backup.GetNewer() != "":
		why += fmt.Sprintf(". The backup is newer than every running member: %s, and %s has revision %d", backup.Newer, name, revision)
	case backup.GetUnknown() != "":
		why += fmt.Sprintf(". Of the members, %s is the newest, with revision %d. The backup may be newer, but %s", name, revision, backup.Unknown)
	default:
		backup = nil
		why += ". "
		if len(kept) > 0 {
			why += "Of the members that are not superseded, "
		}
		why += fmt.Sprintf("%s has the newest data, up to revision %d", name, revision)
	}
	if len(kept) > 0 {
		why += fmt.Sprintf(". But %v", kept)
	}
	if len(damaged) > 0 {
		why += fmt.Sprintf(". But %v, which may be newer", damaged)
	}
	if q.newest.State.Corrupt {
		why += fmt.Sprintf(". But a CORRUPT alarm says that the data of %s differs from that of the others, so a backup is safer. "+
			"While %[1]s is stopped, the logs name the next member", name)
	}
	if q.Pair {
		why += ". In a pair the other member may have taken over, so a recovery needs --accept-loss"
	}
	// A recovery would bury newer writes in the backup, on a server that does not serve, or on a partner that has taken over.
	mayBeNewerElsewhere := backup != nil || len(kept)+len(damaged) > 0 || q.Pair
	o := Outage{Why: why, Newest: q.newest.State.Member, Lossy: mayBeNewerElsewhere, Backup: backup}
	o.Plan = q.withoutLoss(backup).Or(q.withLoss(o))
	return o
}

// withoutLoss returns the ways that may bring newer data back.
func (q lostQuorum) withoutLoss(backup *peerspb.Backup) (plan remedy.Plan) {
	if names := q.silent.Names(); len(names) > 0 {
		start := remedy.Start().On(names...)
		switch {
		case !q.mayReturn:
			start.Note = "That does not restore quorum, but those servers may have newer data"
		case q.voters == 2: // only the witness knows whether a lone member's writes are gone
			start.Note = "It must start on its newest data"
		default:
			start.Note = "With their data nothing is lost. " + q.howToShrink()
		}
		plan = remedy.Do(start)
		if listed := q.silent.where(func(a Answer) bool { return a.URL != "" }); len(listed) > 0 {
			plan = plan.OrIf(Be(listed.Names())+" running", Connect(listed.Peers())...)
		}
	}
	if names := q.survey.where(Answer.isDamaged).Names(); len(names) > 0 {
		plan = plan.OrIf("you need the damaged data", remedy.Run("see how to repair it", "keelson", "status", "--local").On(names...))
	}
	if backup.GetNewer() == "" && backup.GetUnknown() != "" && backup.GetUnknown() != Uncompared {
		plan = plan.OrIf("the backup may still exist", remedy.RepairPlace("the backup's destination").On(q.newest.Name).Noting("This plan then changes"))
	}
	return plan
}

// withLoss returns the ways that continue without the silent voters.
func (q lostQuorum) withLoss(o Outage) (plan remedy.Plan) {
	name, gone := q.newest.Name, ""
	if len(q.silent) > 0 {
		gone = Be(q.silent.Names()) + " lost for good"
	}
	if o.Backup.GetUnknown() == Uncompared {
		return remedy.If(gone, AwaitComparison(name))
	}
	and := func(clause string) string {
		if gone == "" {
			return clause
		}
		return gone + ", and " + clause
	}
	var flags []string
	if o.Lossy {
		flags = []string{"--accept-loss"}
	}
	clause := gone
	if o.Backup.GetNewer() != "" {
		// The last way needs no other machine. The first may be simpler, if all of them run.
		ways, silent := remedy.Decode(o.Backup.Plan, o.Backup.Steps, nil), q.survey.Silent().Names()
		if len(silent) > 0 && len(ways) > 0 {
			ways = ways[len(ways)-1:]
		}
		if len(ways) > 0 {
			plan = remedy.If(gone, withoutMachines(ways[0].Steps, silent)...).Losing("the writes that the backup lacks")
		}
	}
	if o.Backup != nil {
		clause = and("you do without the backup")
	}
	recovery := q.Recover(name, flags...).Noting("The other servers then join " + name)
	plan = plan.OrIf(clause, recovery).Losing(fmt.Sprintf("the writes that %s lacks", name))
	for _, a := range q.survey.where(Answer.isSuperseded) {
		if q.survey.newestKept(a.State, a.Name) == a.Name {
			plan = plan.OrIf(and("you keep the data of "+a.Name), q.Recover(a.Name, "--accept-loss")).Losing(fmt.Sprintf("the writes that %s lacks", a.Name))
		}
	}
	return plan
}

// withoutMachines returns the steps without those on machines that are lost.
func withoutMachines(steps []remedy.Step, lost []string) (rest []remedy.Step) {
	for _, step := range steps {
		left := filter(step.Machines, func(name string) bool { return !slices.Contains(lost, name) })
		if len(left) > 0 || len(step.Machines) == 0 {
			rest = append(rest, step.On(left...))
		}
	}
	return rest
}

// howToShrink is for an operator who has stopped servers to make the cluster smaller.
func (q lostQuorum) howToShrink() string {
	switch {
	case q.InKubernetes:
		return fmt.Sprintf("After kubectl scale, that means to scale back to %d. Only helm upgrade --set replicas=N shrinks the cluster",
			max(int(q.newest.State.Wanted), q.voters))
	case q.Invited:
		return "Only keelson member evict shrinks the cluster"
	}
	return "Only keelson member resize shrinks the cluster"
}

// byAge orders the members of one history, as an election of Raft does. The last one has the newest data. The name breaks a tie, so that
// all servers name the same member, and only one recovers.
func byAge(a, b Answer) int {
	x, y := a.State, b.State
	return cmp.Or(cmp.Compare(x.LastTerm, y.LastTerm), cmp.Compare(x.LastIndex, y.LastIndex), strings.Compare(b.Name, a.Name))
}

func (a Answer) misplacedIn(cluster uint64) bool {
	return a.State.GetPhase() == peerspb.State_MISPLACED && a.State.Cluster == cluster
}

// sortVoters sorts the voters that a member knows. A voter is lost if its URL answers, but not under its ID.
func (s Survey) sortVoters(of *peerspb.State) (running, silent, lost Survey) {
	for _, m := range of.Members {
		if m.Learner {
			continue
		}
		same := s.where(func(a Answer) bool { return a.isMember() && a.State.Cluster == of.Cluster && a.State.Member == m.Id })
		at := s.where(func(a Answer) bool { return slices.Contains(m.PeerUrls, a.URL) })
		switch {
		case len(same) > 0:
			running = append(running, same[0])
		case len(at) == 0:
			silent = append(silent, Answer{Peer: Peer{Name: label(m.Name, m.Id)}, Err: errUnlisted})
		case at[0].State == nil:
			silent = append(silent, at[0])
		default:
			lost = append(lost, at[0])
		}
	}
	return running, silent, lost
}

var errUnlisted = errors.New("--peers does not list it")

// label returns a member's name, or its ID if it has none.
func label(name string, id uint64) string { return cmp.Or(name, fmt.Sprintf("%x", id)) }
