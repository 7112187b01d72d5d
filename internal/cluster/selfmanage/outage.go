package selfmanage

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// RestoreAlone is the advice for a restore that cannot wait for all peers.
const RestoreAlone = "If a machine is lost for good, run keelson restore --alone on one stopped, empty server, which then serves without the others"

// Outage explains why a server finds no leader.
type Outage struct {
	// Advice says what is wrong, and what the operator can do.
	Advice string
	// Newest is the ID of the only member that may recover. It is 0 if none may.
	Newest uint64
	// Lossy is set if a backup, or a superseded or damaged server, may have newer data than Newest. A recovery then needs --accept-loss.
	Lossy bool
	// Backup is set if that is a backup.
	Backup *peerspb.Backup
}

// Outage examines the cluster with the given ID. 0 stands for the cluster of the first member that answers. A member of the cluster
// must be in the survey.
func (s Survey) Outage(cluster uint64) Outage {
	all := s.where(Answer.isMember)
	cluster = cmp.Or(cluster, all[0].State.Cluster)
	for _, a := range all {
		switch {
		case a.State.Leader == 0:
		case a.State.Cluster == cluster:
			return Outage{Advice: fmt.Sprintf("the cluster has a leader, according to %s, but the leader cannot reach this server: check the network and DNS", a.Name)}
		default:
			return Outage{Advice: fmt.Sprintf("%v, which has a leader. This server has the data of cluster %x. "+
				"If that data is not needed, empty this server's data directory, and it joins the other cluster", a, cluster)}
		}
	}
	own := all.where(func(a Answer) bool { return a.State.Cluster == cluster })
	newest := slices.MaxFunc(own, byAge)
	if len(newest.State.Members) == 0 {
		return Outage{Advice: fmt.Sprintf("the cluster has no leader, and %s has not received its data yet: start the other members", newest.Name)}
	}
	running, silent, lost := s.sortVoters(newest.State)
	voters := len(running) + len(silent) + len(lost)
	if len(running) > voters/2 {
		return Outage{Advice: fmt.Sprintf("%d of the %d voting members are running, "+
			"but have elected no leader: check the network and DNS between them, and their disks", len(running), voters)}
	}
	if misplaced := s.where(func(a Answer) bool { return a.misplacedIn(cluster) }); len(misplaced) > 0 {
		return Outage{Advice: fmt.Sprintf("the cluster has no leader, because volumes are mixed up: %v. "+
			"Stop those servers, and give each its own volume", misplaced)}
	}
	text := fmt.Sprintf("the cluster has lost quorum, and serves no clients: only %d of its %d voters are running with their data; %v. ",
		len(running), voters, slices.Concat(lost, silent))
	switch {
	case len(running)+len(silent) > voters/2 && voters == 2: // only the witness knows whether a lone member's writes are gone
		text += "Start the other member on its newest data. Only if that server is gone for good: "
	case len(running)+len(silent) > voters/2:
		text += "Start the servers that do not respond, and nothing is lost. If they are running, fix the network. " +
			shrinkAdvice(newest, voters) + ". Only if those servers are gone for good: "
	case len(silent) > 0:
		text += "The servers that do not respond may have newer data, so start them if you can. "
	}
	backup := newest.State.Backup
	if backup.GetNewer() == "" && backup.GetUnknown() == "" {
		backup = nil
	}
	steps := backup.GetSteps()
	if len(silent) > 0 {
		steps += ". " + RestoreAlone
	}
	kept := s.where(Answer.isSuperseded)
	if len(kept) > 0 && backup == nil {
		text += "Of the members that are not superseded, "
	}
	text += recoveryAdvice(newest, backup, steps)
	if len(kept) > 0 {
		text += fmt.Sprintf(". But %v. Give --accept-loss to the command, on the server whose data you keep", kept)
	}
	damaged := s.where(Answer.isDamaged)
	if len(damaged) > 0 {
		text += fmt.Sprintf(". But %v, which may be newer: try keelson repair there first, or give --accept-loss", damaged)
	}
	if newest.State.Corrupt {
		text += fmt.Sprintf(". But a CORRUPT alarm says that the data of %s differs from that of the others: "+
			"prefer a backup, or stop %[1]s and see which member the logs then name", newest.Name)
	}
	return Outage{Advice: text, Newest: newest.State.Member, Lossy: backup != nil || len(kept)+len(damaged) > 0, Backup: backup}
}

// inKubernetes reports whether a peer has the name of a pod behind a service, as in the Helm chart.
func (p Peer) inKubernetes() bool {
	return strings.Contains(p.URL, ".svc.") || strings.Contains(p.URL, ".svc:")
}

// shrinkAdvice is for an operator who has stopped servers to make the cluster smaller.
func shrinkAdvice(newest Answer, voters int) string {
	if newest.inKubernetes() {
		return fmt.Sprintf("After kubectl scale, scale back to %d. To shrink a cluster, run helm upgrade --set replicas=N", max(int(newest.State.Wanted), voters))
	}
	return "To shrink a cluster, first run keelson member resize, or keelson member evict if it was set up by keelson init"
}

// byAge orders the members of one history. The last one has the newest data.
func byAge(a, b Answer) int {
	x, y := a.State, b.State
	return cmp.Or(cmp.Compare(x.LastTerm, y.LastTerm), cmp.Compare(x.LastIndex, y.LastIndex), strings.Compare(b.Name, a.Name))
}

func (a Answer) misplacedIn(cluster uint64) bool {
	return a.State.GetPhase() == peerspb.State_MISPLACED && a.State.Cluster == cluster
}

// recoveryAdvice says which data to go on with after a lost majority. backup is nil if no backup can be newer than the member.
func recoveryAdvice(newest Answer, backup *peerspb.Backup, restoreSteps string) string {
	name := newest.Name
	revision := newest.State.Revision
	switch {
	case backup == nil:
		command := "keelson member recover --local on " + name
		if newest.inKubernetes() {
			command = "kubectl exec " + name + " -- keelson member recover"
		}
		return fmt.Sprintf("%s has the newest data, up to revision %d. "+
			"To continue with that data, run %s. The other members then join it. Writes that it lacks are lost", name, revision, command)
	case backup.Newer != "":
		return fmt.Sprintf("The backup is newer than every running member: %s, and %s has revision %d. %s. "+
			"To continue with the older data of %[2]s instead, run keelson member recover --accept-loss on %[2]s", backup.Newer, name, revision, restoreSteps)
	}
	return fmt.Sprintf("Of the members, %s is the newest, with revision %d. The backup may be newer, but %s. "+
		"Once the backup can be read, this advice changes. "+
		"To continue without the backup, run keelson member recover --accept-loss on %[1]s", name, revision, backup.Unknown)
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
