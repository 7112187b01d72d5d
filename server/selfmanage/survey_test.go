package selfmanage

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// surveyOf gives the states to the peers a, b, c and so on. nil is a silent peer.
func surveyOf(states ...*peerspb.State) (s Survey) {
	for i, state := range states {
		a := Answer{Peer: peerOf('a' + rune(i)), State: state}
		if state == nil {
			a.Err = errors.New("refused")
		} else if state.Phase == peerspb.State_MEMBER && state.Member == 0 {
			state.Member = uint64('a' + i)
		}
		s = append(s, a)
	}
	return s
}

func empty(nonce uint64) *peerspb.State {
	return &peerspb.State{Phase: peerspb.State_EMPTY, Nonce: nonce, Terms: "same"}
}

// memberOf returns a member of cluster 1 without a leader.
func memberOf(voters string, term, index uint64) *peerspb.State {
	s := &peerspb.State{Phase: peerspb.State_MEMBER, Cluster: 1, LastTerm: term, LastIndex: index, Wanted: uint32(len(voters))}
	for _, p := range peersOf(voters) {
		s.Members = append(s.Members, &peerspb.Member{Id: uint64(p.Name[0]), Name: p.Name, PeerUrls: []string{p.URL}})
	}
	return s
}

func with(s *peerspb.State, change func(*peerspb.State)) *peerspb.State {
	change(s)
	return s
}

func TestMayFound(t *testing.T) {
	calm := surveyOf(empty(1), empty(2))
	if err := MayFound(calm, calm, "same"); err != nil {
		t.Fatal(err)
	}
	for want, b := range map[string]*peerspb.State{
		"b does not respond":  nil,
		"just restarted":      empty(3),
		"b is joining":        with(empty(2), func(s *peerspb.State) { s.Joining = true }),
		"same flags":          with(empty(2), func(s *peerspb.State) { s.Terms = "other" }),
		"of a removed member": with(empty(2), func(s *peerspb.State) { s.Phase = peerspb.State_FORMER }),
		"does not know":       with(empty(2), func(s *peerspb.State) { s.Phase = 99 }),
		"member of cluster 1": memberOf("ab", 1, 1),
	} {
		odd := surveyOf(empty(1), b)
		for _, err := range []error{MayFound(calm, odd, "same"), MayFound(odd, calm, "same")} {
			if !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
	}
}

func TestLed(t *testing.T) {
	led := func(cluster, term uint64) *peerspb.State {
		return with(memberOf("abc", 1, 1), func(s *peerspb.State) { s.Cluster, s.Term, s.Leader = cluster, term, 'a' })
	}
	if s, err := surveyOf(led(1, 4), led(1, 5), memberOf("abc", 9, 9), nil).Led(); err != nil || s.Term != 5 {
		t.Errorf("got %v, %v, want the member of term 5", s, err)
	}
	if s, err := surveyOf(led(1, 4), led(2, 5)).Led(); err == nil {
		t.Errorf("two clusters: got %v, want an error", s)
	}
}

var observer = Observer{Site: Site{Name: "a", DataDir: "/data"}, Cluster: 1}

func TestOutage(t *testing.T) {
	foreign := func(s *peerspb.State) { s.Cluster = 2 }
	misplaced := func(cluster uint64) *peerspb.State {
		return &peerspb.State{Phase: peerspb.State_MISPLACED, Cluster: cluster, VolumeOf: "c"}
	}
	for _, c := range []struct {
		survey Survey
		newest uint64
		want   string
	}{
		{surveyOf(empty(1), empty(1), memberOf("abc", 2, 9)), 'c', "a has no data; b has no data. Of the members that respond, c has the newest data"},
		{surveyOf(with(memberOf("abc", 2, 9), func(s *peerspb.State) { s.Corrupt = true }), empty(1), empty(1)), 'a', "CORRUPT alarm"},
		{surveyOf(memberOf("abc", 2, 9), nil, nil), 'a', "a finds no quorum (1 of 3 voters): b does not respond (refused)"},
		{surveyOf(memberOf("abc", 2, 9)), 'a', "--peers does not list it"},
		{surveyOf(memberOf("abc", 2, 9), empty(1), nil), 'a', "Start the server on c. If the data of b and c is lost for good"},
		{surveyOf(memberOf("abcde", 2, 9), nil, empty(1), empty(1), empty(1)), 'a', "Start the server on b"},
		{surveyOf(memberOf("abcde", 2, 9), memberOf("abcde", 3, 5), empty(1), empty(1), empty(1)), 'b', "Log in to b and run: keelson member recover --local"},
		{surveyOf(memberOf("abcde", 2, 9), memberOf("abcde", 2, 10), empty(1), empty(1), empty(1)), 'b', "Log in to b and run: keelson member recover --local"},
		{surveyOf(empty(1), memberOf("abcde", 2, 9), memberOf("abcde", 2, 9), empty(1), empty(1)), 'b', "Log in to b and run: keelson member recover --local"},
		{surveyOf(memberOf("abc", 2, 9), with(memberOf("abc", 7, 99), foreign), empty(1)), 'a', "b is a member of cluster 2"},
		{surveyOf(memberOf("abc", 2, 9), memberOf("abc", 2, 9), nil), 0, "2 of the 3 voters respond, but have elected no leader"},
		{surveyOf(memberOf("abc", 2, 9), with(memberOf("abc", 2, 9), func(s *peerspb.State) { s.Leader = 'c' })), 0, "b has a leader, but a has none"},
		{surveyOf(memberOf("abc", 2, 9), with(memberOf("b", 2, 9), func(s *peerspb.State) { s.Cluster, s.Leader = 2, 'b' })), 0, "move the data directory away on a"},
		{surveyOf(memberOf("ab", 2, 9), nil), 'a', "Start the server on b"},
		{surveyOf(memberOf("ab", 2, 9), empty(1)), 'a', "If the data of b is lost for good"},
		{surveyOf(memberOf("abc", 2, 9), misplaced(1), nil), 0, "no quorum: b has the volume of c"},
		{surveyOf(memberOf("abc", 2, 9), misplaced(2), nil), 'a', "a has the newest data"},
		{surveyOf(empty(1), memberOf("", 0, 0)), 0, "has not received its data"},
	} {
		if got := c.survey.Outage(observer); got.Newest != c.newest || !strings.Contains(got.Advice(), c.want) || strings.Contains(got.Advice(), "recover") != (c.newest != 0) {
			t.Errorf("%v:\ngot %+v\nwant member %d and %q", c.survey, got, c.newest, c.want)
		}
	}
}

// A recovery needs --accept-loss if a backup is newer or cannot be read, or if a superseded or damaged server answers.
func TestOutageNamesDataThatARecoveryMayLose(t *testing.T) {
	const (
		newer    = "The backup is newer than every member that responds: timeline 2"
		unknown  = "The backup may be newer, but it is unreachable"
		without  = "If the data of c and b is lost for good, stop the server on a and c"
		kept     = "The data on b may be newer"
		diverged = "you keep the data of b"
	)
	ahead := &peerspb.Backup{Newer: "timeline 2", Plan: observer.Restore(peersOf("abc"), nil).Encode()}
	superseded := &peerspb.State{Phase: peerspb.State_SUPERSEDED}
	for name, c := range map[string]struct {
		backup *peerspb.Backup
		b      *peerspb.State
		want   []string
	}{
		"no backup":                      {nil, empty(1), nil},
		"an older backup":                {&peerspb.Backup{}, empty(1), nil},
		"a newer backup":                 {ahead, empty(1), []string{newer}},
		"a newer one, and a silent peer": {ahead, nil, []string{newer, without}},
		"an unreadable backup":           {&peerspb.Backup{Unknown: "it is unreachable"}, empty(1), []string{unknown}},
		"a superseded server":            {nil, superseded, []string{kept, diverged}},
		"that, and a newer backup":       {ahead, superseded, []string{newer, kept, diverged}},
		"a damaged server":               {nil, &peerspb.State{Phase: peerspb.State_DAMAGED}, []string{kept}},
	} {
		o := surveyOf(with(memberOf("abc", 2, 9), func(s *peerspb.State) { s.Backup = c.backup }), c.b, empty(1)).Outage(observer)
		got := filter([]string{newer, unknown, without, kept, diverged}, func(part string) bool { return strings.Contains(o.Advice(), part) })
		if !slices.Equal(got, c.want) || o.Lossy != (c.want != nil) {
			t.Errorf("%s: got %+v, want advice with %q", name, o, c.want)
		}
	}
}

// A voter whose disk is not mounted has no data either. And nobody can weigh a loss while the backup cannot be read.
func TestLossNeedsAConditionAndAReadableBackup(t *testing.T) {
	ahead := &peerspb.Backup{Newer: "timeline 2", Plan: observer.Restore(peersOf("abc"), nil).Encode()}
	for _, backup := range []*peerspb.Backup{nil, ahead, {Unknown: "it is unreachable"}} {
		for _, other := range []*peerspb.State{nil, empty(1), {Phase: peerspb.State_SUPERSEDED}, {Phase: peerspb.State_DAMAGED}} {
			own := with(memberOf("abc", 2, 9), func(s *peerspb.State) { s.Backup = backup })
			plan := surveyOf(own, other, other).Outage(observer).Plan
			loses := slices.ContainsFunc(plan, func(w remedy.Way) bool { return w.Loses != "" })
			unasked := slices.ContainsFunc(plan, func(w remedy.Way) bool { return w.Loses != "" && w.If == "" })
			if unasked || loses != (backup.GetUnknown() == "") {
				t.Errorf("with the backup %v and the others %v, the plan is %q", backup, other, plan)
			}
		}
	}
}

func TestUnlistedServerIsToldToCheckItsName(t *testing.T) {
	assert.Fails(t, NotListed("d"), `"d", so it neither bootstraps nor joins a cluster. Check --name`)
}

func TestOnlyPodsGetAdviceForKubectl(t *testing.T) {
	s := surveyOf(memberOf("abc", 2, 9), nil, nil)
	plain := s.Outage(observer).Advice()
	s[0].URL = "https://a.keelson-headless.default.svc.cluster.local:2380"
	inPod := observer
	inPod.InKubernetes, inPod.Namespace = s.Peers().InKubernetes(), s.Peers().Namespace()
	pod := s.Outage(inPod).Advice()
	if strings.Contains(plain, "kubectl") || !strings.Contains(pod, "kubectl exec a --namespace=default -- keelson member recover") {
		t.Errorf("a process gets %q, and a pod %q", plain, pod)
	}
}
