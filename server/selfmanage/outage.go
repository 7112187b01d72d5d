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

// Outage says what a server without a leader has heard from the others. It cannot tell a server that is down from one that it cannot reach.
type Outage struct {
	// Why has the answers, and Plan what the operator can do. Plan may be empty.
	Why  string
	Plan remedy.Plan
	// Newest is the ID of the only member that may recover. It is 0 if none may.
	Newest uint64
	// Lossy is set if a backup, or a superseded or damaged server, may have newer data than Newest. A recovery then needs --accept-loss.
	Lossy bool
	// Backup is set if that is a backup.
	Backup *peerspb.Backup
}

// Advice returns the answers and the plan, for a log or an error.
func (o Outage) Advice() string { return strings.TrimSuffix(o.Why+". "+o.Plan.String(), ". ") }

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
			return Outage{Why: fmt.Sprintf("%s has a leader, but %s has none", a.Name, o.Name)}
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
		return Outage{Why: fmt.Sprintf("no server that responds has a leader, and %s has not received its data yet: %v", newest.Name, s)}
	}
	running, silent, lost := s.sortVoters(newest.State)
	voters := len(running) + len(silent) + len(lost)
	if len(running) > voters/2 {
		return Outage{Why: fmt.Sprintf("%d of the %d voters respond, but have elected no leader", len(running), voters)}
	}
	if misplaced := s.where(func(a Answer) bool { return a.misplacedIn(cluster) }); len(misplaced) > 0 {
		return Outage{Why: fmt.Sprintf("%s finds no quorum: %v", o.Name, misplaced)} // those servers report wrong_volume
	}
	q := lostQuorum{Observer: o, survey: s, newest: newest, silent: silent, absent: slices.Concat(lost, silent)}
	return q.outage(fmt.Sprintf("%s finds no quorum (%d of %d voters): %v", o.Name, len(running), voters, q.absent))
}

// lostQuorum describes a cluster in which too few voters respond with their data.
type lostQuorum struct {
	Observer
	survey Survey
	// absent has the other voters, and silent those of them that do not respond at all.
	absent, silent Survey
	newest         Answer
}

func (q lostQuorum) outage(why string) Outage {
	name, revision, backup := q.newest.Name, q.newest.State.Revision, q.newest.State.Backup
	newest := fmt.Sprintf(". Of the members that respond, %s has the newest data, up to revision %d", name, revision)
	switch {
	case backup.GetNewer() != "":
		why += fmt.Sprintf(". The backup is newer than every member that responds: %s, and %s has revision %d", backup.Newer, name, revision)
	case backup.GetUnknown() != "":
		why += newest + ". The backup may be newer, but " + backup.Unknown
	default:
		why += newest
		backup = nil
	}
	kept := q.survey.where(Answer.keepsData)
	if len(kept) > 0 {
		why += fmt.Sprintf(". The data on %s may be newer", remedy.List(kept.Names()))
	}
	if q.newest.State.Corrupt {
		why += fmt.Sprintf(". A CORRUPT alarm says that the data of %s differs from that of the others", name)
	}
	if q.Pair {
		why += ". In a pair the other member may have taken over, so a recovery needs --accept-loss"
	}
	// A recovery would bury newer writes in the backup, on a server that does not serve, or on a partner that has taken over.
	mayBeNewerElsewhere := backup != nil || len(kept) > 0 || q.Pair
	o := Outage{Why: why, Newest: q.newest.State.Member, Lossy: mayBeNewerElsewhere, Backup: backup}
	if len(q.silent) > 0 { // they are members of this history
		o.Plan = remedy.Do(remedy.Start().On(q.silent.Names()...))
	}
	if unread := backup != nil && backup.Newer == ""; !unread { // nobody can weigh a loss without knowing what the backup has
		o.Plan = o.Plan.Or(q.withLoss(o))
	}
	return o
}

// keepsData reports whether a server has data that it does not serve.
func (a Answer) keepsData() bool { return a.isSuperseded() || a.isDamaged() }

// withLoss returns the ways that continue without the absent voters. Each has a condition, because a voter whose disk is only not
// mounted has no data either.
func (q lostQuorum) withLoss(o Outage) (plan remedy.Plan) {
	name, gone := q.newest.Name, ""
	if names := q.absent.where(func(a Answer) bool { return !a.keepsData() }).Names(); len(names) > 0 {
		gone = "the data of " + remedy.List(names) + " is lost for good"
	}
	and := func(clause string) string { return strings.TrimPrefix(gone+", and "+clause, ", and ") }
	clause := cmp.Or(gone, "you keep the data of "+name)
	if o.Backup != nil {
		// The last way needs no other machine. The first may be simpler, if all of them run.
		ways, silent := remedy.Decode(o.Backup.Plan, o.Backup.Steps, nil), q.survey.Silent().Names()
		if len(silent) > 0 && len(ways) > 0 {
			ways = ways[len(ways)-1:]
		}
		if len(ways) > 0 {
			plan = remedy.If(cmp.Or(gone, "you keep the backup"), withoutMachines(ways[0].Steps, silent)...).Losing("the writes that the backup lacks")
		}
		clause = and("you do without the backup")
	}
	var flags []string
	if o.Lossy {
		flags = []string{"--accept-loss"}
	}
	plan = plan.OrIf(clause, q.Recover(name, flags...)).Losing(fmt.Sprintf("the writes that %s lacks", name))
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
