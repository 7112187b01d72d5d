package raft

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// A lasting disk failure or stall is logged once a minute.
func TestFailuresAreLoggedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		logger := slog.New(slog.NewTextHandler(&log, nil))
		l := &Log{logger: logger}
		n := &node{log: l, logger: logger}
		n.watchdog.limit = 1
		n.watchdog.closed.Store(new(make(chan struct{})))
		n.conf.Store(&raftpb.ConfState{Voters: []uint64{1, 2, 3}})
		var seen stallDetector
		for _, reason := range []string{"full", "broken"} {
			for range 120 {
				l.setDiskError(&l.database, errors.New(reason))
				seen.tick(n)
				time.Sleep(time.Second)
			}
		}
		for line, want := range map[string]int{"error=full": 2, "error=broken": 2, "loop is blocked": 4} {
			if got := strings.Count(log.String(), line); got != want {
				t.Errorf("%d lines with %q, want %d:\n%s", got, line, want, log.String())
			}
		}
	})
}
