package pgclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os/user"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sys/unix"
)

// applyDialer applies requirepeer, the keepalives and the TCP timeout. Their defaults detect within 11 s that a database has
// disappeared silently. As in libpq, a value of 0 selects the system's default.
func (p params) applyDialer(config *pgconn.Config) error {
	n := map[string]int{"keepalives": 1, "keepalives_idle": 5, "keepalives_interval": 2, "keepalives_count": 3, "tcp_user_timeout": 10_000}
	for name, otherwise := range n {
		var err error
		if n[name], err = p.number(name, otherwise); err != nil {
			return err
		}
	}
	seconds := func(name string) time.Duration { return time.Duration(cmp.Or(n[name], -1)) * time.Second }
	d := net.Dialer{
		KeepAlive: -1, // off, unless KeepAliveConfig turns them on
		KeepAliveConfig: net.KeepAliveConfig{
			Enable: n["keepalives"] != 0, Idle: seconds("keepalives_idle"), Interval: seconds("keepalives_interval"), Count: cmp.Or(n["keepalives_count"], -1),
		},
		Control: func(network, _ string, c syscall.RawConn) error {
			if network == "unix" {
				return nil
			}
			return control(c, func(fd int) error {
				return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, n["tcp_user_timeout"])
			})
		},
	}
	peer := p["requirepeer"]
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := d.DialContext(ctx, network, address)
		if socket, ok := c.(*net.UnixConn); ok && peer != "" {
			if err := checkPeer(socket, peer); err != nil {
				return nil, errors.Join(&ParamError{"requirepeer", err}, c.Close())
			}
		}
		return c, err
	}
	return nil
}

func control(c syscall.RawConn, fn func(fd int) error) (err error) {
	cerr := c.Control(func(fd uintptr) { err = fn(int(fd)) })
	return errors.Join(cerr, err)
}

// checkPeer returns an error unless the process at the other end runs as the named user.
func checkPeer(c *net.UnixConn, name string) error {
	want, err := user.Lookup(name)
	if err != nil {
		return err
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	return control(raw, func(fd int) error {
		peer, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
		if err == nil && strconv.FormatUint(uint64(peer.Uid), 10) != want.Uid {
			return fmt.Errorf("the database runs as the user %d, not as %s", peer.Uid, name)
		}
		return err
	})
}
