package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/conformance/history"
)

const (
	// diskSize is the size of the disk that the test fills, in megabytes. etcd preallocates a part of it.
	diskSize = 256
	// large is the size of a large value, and largeWrites is how many such values the test writes.
	// These writes use up the disk space that a server has preallocated.
	large       = 900 << 10
	largeWrites = 100
)

// TestFullDisk fills one member's disk. That member may exit or refuse requests, but the others must keep serving.
// The member must recover when space is freed.
func TestFullDisk(t *testing.T) {
	for name, is := range map[string]struct{ isLeader, separateWAL bool }{"a follower": {}, "the leader, and its Raft log": {true, true}} {
		t.Run(name, func(t *testing.T) { fullDisk(t, is.isLeader, is.separateWAL) })
	}
}

// fullDisk fills the disk of the leader or a follower. If separateWAL is set, that disk holds only the Raft log.
func fullDisk(t *testing.T, isLeader, separateWAL bool) {
	d := newDrill(t, 3)
	d.full = isLeader // requests may fail with "no space" only if the leader's disk is full
	full := 2
	m := d.members[full]
	m.separateWAL = separateWAL
	if err := m.smallDisk(diskSize); err != nil {
		t.Fatal(err)
	}
	d.form(3)
	d.step("a disk is full", func() error {
		for {
			leader, err := d.anyLeader()
			if err != nil {
				return err
			}
			if (leader == full) == isLeader {
				break
			}
			if err := d.handOver(); err != nil {
				return err
			}
		}
		if err := m.fill(); err != nil {
			return err
		}
		for range largeWrites {
			if !m.Running() {
				break
			}
			err := d.until("a large write", func(ctx context.Context) error {
				value := d.value("kz9")
				value.Value = append(value.Value, bytes.Repeat([]byte("."), large)...)
				return d.send(ctx, d.pick(d.others(full)), value)
			})
			if err != nil {
				return err
			}
		}
		err := d.awaitProgressWithout(full)
		if separateWAL && m.Running() {
			err = errors.Join(err, d.awaitNoLeader(full))
		}
		err = errors.Join(err, m.free())
		d.t.Logf("the member with a full disk has ended: %v", !m.Running())
		if err != nil {
			return err
		}
		return d.recover(full)
	})
	d.finish()
}

// awaitNoLeader waits until member n reports that it has no leader.
// The member's reads and writes must fail with "no leader", not block.
func (d *drill) awaitNoLeader(n int) error {
	return d.until("the member to report no leader", func(ctx context.Context) error {
		s, err := d.status(ctx, n)
		if err != nil || s.GetLeader() != 0 {
			return fmt.Errorf("its leader is %x: %w", s.GetLeader(), err)
		}
		for _, request := range []proto.Message{everything(), d.value("k0")} {
			if err := d.send(ctx, n, request); !history.Is(err, rpctypes.ErrGRPCNoLeader) {
				return fmt.Errorf("%T: %w", request, err)
			}
		}
		return nil
	})
}

// recover waits for member n to serve again after space was freed. It restarts the member if necessary.
func (d *drill) recover(n int) error {
	m := d.members[n]
	if m.Running() {
		ctx, cancel := context.WithTimeout(d.t.Context(), attemptTimeout)
		defer cancel()
		for ctx.Err() == nil {
			if _, err := pb.NewKVClient(d.conn(n)).Range(ctx, everything()); err == nil {
				return nil
			}
			select {
			case <-ctx.Done():
			case <-time.After(pollInterval): // reads may fail until the member notices the free space
			}
		}
		d.t.Log("the member needs a restart after space was freed")
	}
	if err := m.kill(); err != nil {
		return err
	}
	return d.begin(n)
}
