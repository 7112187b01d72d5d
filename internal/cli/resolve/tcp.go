package resolve

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// This file makes sure that a TCP connection leads to the process that was found.

// errNotListening refuses a socket of another process. Its prefix keeps etcdclient from probing the port for TLS.
var errNotListening = errors.New("keelson: the process that was found does not listen there. If it has restarted, run the command again")

func (p *process) dialTCP(ctx context.Context, address string) (net.Conn, error) {
	to, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, err
	}
	if !p.listensOn(to) {
		return nil, errNotListening
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err == nil && !p.listensOn(to) { // the port has changed hands meanwhile
		return nil, errors.Join(errNotListening, conn.Close())
	}
	return conn, err
}

// listensOn reports whether the process has all the sockets that could take a connection to an address.
func (p *process) listensOn(to netip.AddrPort) bool {
	inodes := p.listeners(to.Port(), to.Addr(), netip.AddrFrom16(to.Addr().As16()))
	if len(inodes) == 0 && to.Addr().IsLoopback() {
		inodes = p.listeners(to.Port(), netip.IPv4Unspecified(), netip.IPv6Unspecified())
	}
	for _, inode := range inodes {
		if held, _ := p.descriptors("socket:[" + inode + "]"); len(held) == 0 {
			return false
		}
	}
	return len(inodes) > 0
}

// listeners returns the inodes of the sockets that listen on a port of the addresses. See proc_net(5).
func (p *process) listeners(port uint16, addresses ...netip.Addr) (inodes []string) {
	const addressColumn, stateColumn, inodeColumn, listening = 1, 3, 9, "0A"
	for _, address := range addresses {
		file := "net/tcp6"
		if address.Is4() {
			file = "net/tcp"
		}
		var wanted []byte
		for word := range slices.Chunk(address.AsSlice(), 4) {
			wanted = fmt.Appendf(wanted, "%08X", binary.NativeEndian.Uint32(word))
		}
		wanted = fmt.Appendf(wanted, ":%04X", port)
		table, _ := os.ReadFile(filepath.Join(p.dir, file)) // a kernel without IPv6 lacks that file
		for line := range strings.Lines(string(table)) {
			if row := strings.Fields(line); len(row) > inodeColumn && row[addressColumn] == string(wanted) && row[stateColumn] == listening {
				inodes = append(inodes, row[inodeColumn])
			}
		}
	}
	return inodes
}
