package selfmanage

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// Answer is what one server said in a survey.
type Answer struct {
	Peer
	// State is nil if the server is silent. Err then says why.
	State *peerspb.State
	Err   error
}

// Survey has an answer for each server that was asked. The asking server is among them.
type Survey []Answer

func (a Answer) isMember() bool { return a.State.GetPhase() == peerspb.State_MEMBER }

func (a Answer) hasLeader() bool { return a.isMember() && a.State.Leader != 0 }

func (a Answer) isSuperseded() bool { return a.State.GetPhase() == peerspb.State_SUPERSEDED }

func (a Answer) isDamaged() bool { return a.State.GetPhase() == peerspb.State_DAMAGED }

// String describes the server's state for the operator.
func (a Answer) String() string {
	switch s := a.State; {
	case s == nil:
		return fmt.Sprintf("%s does not respond (%v)", a.Name, a.Err)
	case a.isMember():
		return fmt.Sprintf("%s is a member of cluster %x", a.Name, s.Cluster)
	case s.Joining:
		return a.Name + " is joining a cluster"
	case s.Phase == peerspb.State_EMPTY:
		return a.Name + " has no data"
	case s.Phase == peerspb.State_FORMER:
		return a.Name + " has the old data of a removed member"
	case a.isSuperseded():
		return fmt.Sprintf("%s keeps a diverged history up to revision %d, and does not serve", a.Name, s.Revision)
	case a.isDamaged():
		return a.Name + " has damaged data"
	case s.Phase == peerspb.State_MISPLACED:
		return fmt.Sprintf("%s has the volume of %s", a.Name, s.VolumeOf)
	}
	return a.Name + " is in a state that this version does not know"
}

// where returns the answers that match.
func (s Survey) where(match func(Answer) bool) Survey { return filter(s, match) }

func (s Survey) String() string {
	parts := make([]string, len(s))
	for i, a := range s {
		parts[i] = a.String()
	}
	return strings.Join(parts, "; ")
}

// HasMember reports whether any server runs as a member.
func (s Survey) HasMember() bool { return slices.ContainsFunc(s, Answer.isMember) }

// Led returns the state of the member that knows the newest leader, or nil. It fails if several clusters have a leader.
func (s Survey) Led() (*peerspb.State, error) {
	var newest *peerspb.State
	led := s.where(Answer.hasLeader)
	for _, a := range led {
		if newest != nil && a.State.Cluster != newest.Cluster {
			return nil, fmt.Errorf("the peers run more than one cluster (split brain): %v. Choose the data to keep, and empty the data directories of the others", led)
		}
		// The old side of a recovery may have a leader for a moment, and the higher term.
		if newest == nil || cmp.Or(cmp.Compare(recoveries(a.State), recoveries(newest)), cmp.Compare(a.State.Term, newest.Term)) > 0 {
			newest = a.State
		}
	}
	return newest, nil
}

// Vacant returns nil if every peer is empty, is not joining, and has the given terms. A silent peer may be a member that is cut off, so a
// majority of empty peers is not enough.
func (s Survey) Vacant(terms string) error {
	if silent := s.Silent(); len(silent) > 0 {
		return fmt.Errorf("a cluster may exist, so no new one is bootstrapped until all peers respond: %v", silent)
	}
	if former := s.where(func(a Answer) bool { return a.State.Phase == peerspb.State_FORMER }); len(former) > 0 {
		return fmt.Errorf("there was a cluster, and none of its members has data now: %v. "+
			"To start from scratch, or to restore the backup with --restore-if-empty, empty their data directories too. Copy them first if there is no backup", former)
	}
	if busy := s.where(func(a Answer) bool { return a.State.Phase != peerspb.State_EMPTY || a.State.Joining }); len(busy) > 0 {
		return fmt.Errorf("a cluster may exist: %v", busy)
	}
	for _, a := range s {
		if a.State.Terms != terms {
			return fmt.Errorf("no cluster is bootstrapped until all peers run with the same flags: %s has %s, and this server has %s", a.Name, a.State.Terms, terms)
		}
	}
	return nil
}

var errNonceChanged = errors.New("a peer has just restarted, or has tried to join a cluster")

// MayFound returns nil if no cluster can exist. The second survey must have begun after the first had ended.
//
// One survey is not enough, because the peers answer at different moments: an empty peer could join a member that loses its disk before it
// answers. A peer takes a new nonce when it starts or asks to join. So equal nonces prove that all peers were empty at one moment.
func MayFound(first, second Survey, terms string) error {
	for _, s := range []Survey{first, second} {
		if err := s.Vacant(terms); err != nil {
			return err
		}
	}
	if !slices.EqualFunc(first, second, func(a, b Answer) bool { return a.Peer == b.Peer && a.State.Nonce == b.State.Nonce }) {
		return errNonceChanged
	}
	return nil
}

// CheckWanted returns the advice for a peer that a cluster of the given size does not want, or nil.
func CheckWanted(name string, rank, size int) error {
	if rank < size {
		return nil
	}
	return SpareError{fmt.Errorf("the cluster's wanted size is %d, and %s is number %d in --peers. It joins after keelson member resize %[3]d. %s", size, name, rank+1, helmAdvice)}
}

const helmAdvice = "With the Helm chart, change the size by helm upgrade --set replicas=N, not by kubectl scale"

// NotListed returns the advice for a server without data that --peers does not list.
func NotListed(name string) error {
	return fmt.Errorf("--peers does not list this server's name %q, so it neither bootstraps nor joins a cluster. "+
		"Check --name. To add a server, list it in --peers on all servers, and run keelson member resize. %s", name, helmAdvice)
}
