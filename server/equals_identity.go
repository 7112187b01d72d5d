package server

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
)

// The member ID of a server on Postgres comes from its host name and flags, and two containers may have the same ones. So a server takes
// an ID only if no running server has it. Otherwise it derives another.
//
// A killed server seems to run for drivers.PresenceTTL. Its successor must get the same ID all the same. It recognizes its predecessor by
// the seat: a hash of the sockets that a server has bound. Two running servers never have the same seat.

// seatField is a protobuf field number that etcd's Member message does not use. See abilitiesField.
const seatField = 51001

// seat returns this server's seat, as an extra field of its Member in the roster.
func (n *Node) seat() []byte {
	h := sha256.New()
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	network, nerr := os.Readlink("/proc/self/ns/net")
	if err != nil || nerr != nil || n.opts.SocketOptions.ReusePort {
		fmt.Fprint(h, rand.Text()) // a bound socket proves nothing, so every other server counts as running
	}
	fmt.Fprintf(h, "%q %q", boot, network)
	for _, e := range n.endpoints {
		for _, l := range e.listeners {
			fmt.Fprintf(h, " %q", l.Addr())
			// The path of a Unix socket may be relative, or lead to another directory in each container.
			var dir syscall.Stat_t
			if a, ok := l.Addr().(*net.UnixAddr); ok && syscall.Stat(filepath.Dir(a.Name), &dir) == nil {
				fmt.Fprintf(h, " %d %d", dir.Dev, dir.Ino)
			}
		}
	}
	return protowire.AppendBytes(protowire.AppendTag(nil, seatField, protowire.BytesType), h.Sum(nil)[:16])
}

// claimant implements roster.Log. Its announcements never replace the entry of another running server.
type claimant struct {
	log    *postgres.Log
	equals *equals
}

func (c claimant) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	return c.log.Claim(ctx, self, c.equals.seat)
}

// rename returns another ID and description, for a server whose ID is taken.
func (e *equals) rename(self drivers.Server) (id uint64, info []byte, err error) {
	m := new(pb.Member)
	if err := proto.Unmarshal(self.Info, m); err != nil {
		return 0, nil, err
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %q", self.ID, e.seat))
	m.ID = binary.BigEndian.Uint64(sum[:])
	ids := []any{"taken", fmt.Sprintf("%x", self.ID), "member_id", fmt.Sprintf("%x", m.ID)}
	if e.node.member.Load() == 0 {
		e.node.logger.Info("another server has the same host name, name and client URLs, so this one takes another member ID", ids...)
	} else {
		e.node.logger.Warn("another server took this server's member ID while this one was away; responses show the old ID until a restart", ids...)
	}
	info, err = proto.Marshal(m)
	return m.ID, info, err
}
