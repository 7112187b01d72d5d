package raft

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/raft/v3"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// If the disk fails when a member needs a copy of the database, Snapshot returns an error that Raft tolerates.
func TestSnapshotUnavailableAfterDiskError(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	_, l := c.leader(0)
	if err := l.saveAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	n := l.node.Load()
	var err error
	derr := n.do(t.Context(), func() {
		n.confIndex = n.applied.Load()
		if err = n.wal.Close(); err == nil {
			_, err = storage{n.wal, recovered{}, n}.Snapshot()
		}
	})
	if derr != nil || !errors.Is(err, raft.ErrSnapshotTemporarilyUnavailable) {
		t.Error(err, derr)
	}
}

// The write of a marker fails, and so does its undo. The member must fail at once, although it is idle and writes nothing else.
func TestBrokenRaftLogFailsAnIdleMember(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		for id := uint64(1); id <= 3; id++ {
			defer c.close(id)
		}
		d := c.useSlowDisk(1)
		defer d.Close()
		c.found(3)
		end := c.put(10)
		c.same(2, 1, end)
		l := c.log(1)
		if err := l.saveAll(t.Context()); err != nil {
			t.Fatal(err)
		}
		d.OnOp(func(op disk.Op) error {
			if strings.Contains(op.Path, ".seg") {
				return syscall.ENOSPC
			}
			return nil
		})
		n := l.node.Load()
		n.post(n.cut)
		select {
		case <-l.Failed():
		case <-time.After(time.Minute):
		}
		if err := l.Failure(); !errors.Is(err, wal.ErrBroken) {
			t.Errorf("the member's failure is %v", err)
		}
	})
}
