package top

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
)

func three() network { return network{"s1": healthy(1, 3), "s2": healthy(2, 3), "s3": healthy(3, 3)} }

func TestServersCountOnce(t *testing.T) {
	n := three()
	n["alias"] = n["s1"]
	for _, endpoints := range []string{"s2", "s1,s2,s3", "s1,alias,s1", "dead,s3"} {
		r := n.report(t, strings.Split(endpoints, ",")...)
		want := []Client{{Certificate: "apiserver", Address: "10.0.0.1", Requests: 30, ReadBytes: 300, Watches: 180}}
		if !slices.Equal(r.Clients, want) || r.Total.Writes != 240 || r.Store.Bytes != 150e6 || len(r.Servers) != 3 || len(r.Notes) > 0 {
			t.Errorf("%s: got clients %+v, %v writes, %d bytes, servers %v, notes %q", endpoints, r.Clients, r.Total.Writes, r.Store.Bytes, r.Servers, r.Notes)
		}
	}
}

func TestMissingServerIsNamed(t *testing.T) {
	for says, change := range map[string]func(network){
		"connection refused":      func(n network) { delete(n, "s3") },
		"etcd":                    func(n network) { n["s3"].err = status.Error(codes.Unimplemented, "") },
		"leads to another server": func(n network) { n["s3"] = n["s1"] },
		"URL leads to another":    func(n network) { n["s3"].overview.Responder.ClusterId++ },
		"learner":                 func(n network) { n["s1"].overview.Servers[2].Learner = true },
		"no client URL":           func(n network) { n["s1"].overview.Servers[2].ClientUrls = nil },
	} {
		n := three()
		change(n)
		r := n.report(t, "s1")
		wantAll(t, tableText(t, r), "Servers: 2 of 3", "server n3", says)
		if r.Clients[0].Watches != 120 {
			t.Errorf("%s: got %d watches, want those of two servers", says, r.Clients[0].Watches)
		}
	}
}

func TestCollectRefuses(t *testing.T) {
	for says, change := range map[string]func(network){
		"s2 belong to different stores": func(n network) { n["s2"].overview.Responder.ClusterId++ },
		"different stores":              func(n network) { n["s2"] = healthy(1, 3); n["s2"].overview.Responder.StartedUnixMs++ },
		"s1: the server is etcd":        func(n network) { n["s1"].err = status.Error(codes.Unimplemented, ""); delete(n, "s2") },
	} {
		n := three()
		change(n)
		if _, err := n.collector("s1", "s2").Collect(t.Context(), Query{Limit: 1}); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("got error %v, want %q", err, says)
		}
	}
}

func TestWritesComeFromTheBestServer(t *testing.T) {
	for name, change := range map[string]func(*fakeServer){
		"restarted": func(s *fakeServer) { s.overview.Responder.StartedUnixMs = now },
		"behind":    func(s *fakeServer) { s.overview.Revision = 5 },
		"cut off":   func(s *fakeServer) { s.overview.Servers[0].Leader = false },
	} {
		n := three()
		n["s2"].activity.Total.Writes = 0
		change(n["s2"])
		if r := n.report(t, "s2"); r.Total.Writes != 240 || (len(r.Findings) > 0) != (name == "cut off") {
			t.Errorf("%s: got %v writes and findings %v, want 240, and a finding only without a leader", name, r.Total.Writes, r.Findings)
		}
	}
}

func TestCollectorDialsAgain(t *testing.T) {
	n := network{"s1": healthy(1, 1)}
	c := n.collector("s1")
	for range 2 {
		if _, err := c.Collect(t.Context(), Query{Limit: 1}); err != nil {
			t.Fatal(err)
		}
		n["s1"].err, n["s1"] = status.Error(codes.Unauthenticated, "invalid auth token"), healthy(1, 1)
	}
}

func TestLastSlotIsScaled(t *testing.T) {
	want := []Rate{{}, {10, 1e4}, {10, 1e4}}
	if got := healthy(1, 1).report(t).Writes[0].Series; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestAlarmLengthensTheWindow(t *testing.T) {
	s := healthy(1, 1)
	s.report(t)
	before := s.askedWindow
	s.overview.Alarms = []*usagepb.RaisedAlarm{{Type: "NOSPACE"}}
	if s.report(t); before != MinWindow || s.askedWindow != MaxWindow {
		t.Errorf("got %v and then %v, want %v and %v", before, s.askedWindow, MinWindow, MaxWindow)
	}
}

// Failing storage turns the tests of the promises off. If the last answers showed neither, the store would seem well.
func TestPromisesAreTestedUnlessStorageFails(t *testing.T) {
	for name, c := range map[string]struct {
		failingAnswers int
		wantPassive    []bool
	}{
		"it works":      {0, []bool{false}},
		"it recovers":   {1, []bool{true, false}},
		"it stays down": {9, []bool{true}},
	} {
		s := healthy(1, 1)
		var passive []bool
		s.onOverview = func(r *usagepb.OverviewRequest) {
			s.overview.Conditions = nil
			if c.failingAnswers--; c.failingAnswers >= 0 {
				s.overview.Conditions = []*usagepb.Condition{{Name: string(condition.StorageFailing)}}
			}
			if r.ProveMs > 0 {
				passive = append(passive, r.Passive)
			}
		}
		o := network{"s1": s}.collector("s1").opts
		o.ProveFor = time.Second
		if _, _, err := o.Overviews(t.Context()); err != nil || !slices.Equal(passive, c.wantPassive) {
			t.Errorf("%s: the questions were passive: %v, want %v; the error is %v", name, passive, c.wantPassive, err)
		}
	}
}
