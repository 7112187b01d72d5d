package equals

import (
	"bytes"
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
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// The member ID of a server on Postgres comes from its host name and flags, and two containers may have the same ones. So a server takes
// an ID only if no running server has it. Otherwise it derives another.
//
// A killed server seems to run for drivers.PresenceTTL. Its successor must get the same ID all the same. It recognizes its predecessor by
// the seat: a hash of the sockets that a server has bound. Two running servers never have the same seat.

// seat returns the seat of a server that has bound the given sockets.
func seat(sockets []net.Addr) []byte {
	h := sha256.New()
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	network, nerr := os.Readlink("/proc/self/ns/net")
	if err != nil || nerr != nil || len(sockets) == 0 {
		fmt.Fprint(h, rand.Text()) // no socket proves anything, so every other server counts as running
	}
	fmt.Fprintf(h, "%q %q", boot, network)
	for _, socket := range sockets {
		fmt.Fprintf(h, " %q", socket)
		// The path of a Unix socket may be relative, or lead to another directory in each container.
		var dir syscall.Stat_t
		if a, ok := socket.(*net.UnixAddr); ok && syscall.Stat(filepath.Dir(a.Name), &dir) == nil {
			fmt.Fprintf(h, " %d %d", dir.Dev, dir.Ino)
		}
	}
	return h.Sum(nil)[:16]
}

// claimant implements rosterLog. Its announcements never replace the entry of another running server.
type claimant struct{ equals *Group }

func (c claimant) Announce(ctx context.Context, self drivers.Server) (servers []drivers.Server, err error) {
	scrubRequests := c.equals.reclaimer.scrubRequests
	if self.Info, err = scrubRequests.describe(self.Info); err != nil {
		return nil, err
	}
	servers, err = c.equals.db.Claim(ctx, self, drivers.BatchID{})
	scrubRequests.notice(servers)
	for _, s := range servers {
		if s.ID == self.ID && s.Instance != self.Instance && bytes.Equal(traitsOf(s).GetSeat(), c.equals.seat) {
			return c.equals.db.Claim(ctx, self, s.Instance)
		}
	}
	return servers, err
}

// rename returns another ID and description, for a server whose ID is taken.
func (e *Group) rename(self drivers.Server) (id uint64, info []byte, err error) {
	m := new(pb.Member)
	if err := proto.Unmarshal(self.Info, m); err != nil {
		return 0, nil, err
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %q", self.ID, e.seat))
	m.ID = binary.BigEndian.Uint64(sum[:])
	ids := []any{"taken", fmt.Sprintf("%x", self.ID), "member_id", fmt.Sprintf("%x", m.ID)}
	if e.store.MemberID() == 0 {
		e.logger.Info("another server has the same host name, name and client URLs, so this one takes another member ID", ids...)
	} else {
		e.logger.Warn("another server took this server's member ID while this one was unreachable; responses show the old ID until a restart", ids...)
	}
	info, err = proto.Marshal(m)
	return m.ID, info, err
}
