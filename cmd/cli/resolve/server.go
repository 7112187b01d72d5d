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

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/serverinfo"
)

// Server is a server or a host that runs on this machine. It is safe for concurrent use.
type Server struct {
	serverinfo.Info
	process *process
}

func (s *Server) String() string {
	kind := "server"
	if s.Host {
		kind = "host"
	}
	return fmt.Sprintf("the %s %s (process %d)", kind, human.PrintableName(s.Name), s.process.pid)
}

func (s *Server) describeFound() string {
	if s.Waits() {
		return fmt.Sprintf("Found %v on this machine.", s)
	}
	return fmt.Sprintf("Found %v on this machine, at %s.", s, s.Endpoint())
}

// PID returns the ID of the server's process.
func (s *Server) PID() int { return s.process.pid }

// Waits reports whether the server has no client port yet.
func (s *Server) Waits() bool { return len(s.Endpoints) == 0 }

// Endpoint returns the URL that a client connects to, or will once the server serves.
func (s *Server) Endpoint() string {
	urls := s.Endpoints
	if s.Waits() {
		urls = s.ClientURLs
	}
	if len(urls) == 0 {
		return ""
	}
	scheme, address := split(slices.MinFunc(urls, func(a, b string) int { return rank(a) - rank(b) }))
	return scheme + "://" + address
}

// rank puts the URLs without TLS first, because they need no certificate. Among equals, the loopback address comes first.
func rank(url string) (n int) {
	if secure(url) {
		n += 2
	}
	if _, address := split(url); !strings.HasPrefix(address, "127.0.0.1:") {
		n++
	}
	return n
}

// address returns Endpoint without its scheme.
func (s *Server) address() string {
	_, address := split(s.Endpoint())
	return address
}

// flagFor returns a flag with the value that names this server, for a shell. If the value is unknown, it returns words about the flag.
func (s *Server) flagFor(flag string) string {
	var value string
	switch its := s.Settings; {
	case flag == "endpoints" && s.Host:
		flag, value = "admin-socket", s.address()
	case flag == "endpoints":
		value = s.Endpoint()
	case flag == "data-dir":
		value = its.DataDir
	case flag == "dir" && its.DataDir != "":
		value = filepath.Dir(its.DataDir)
	case flag == "datastore" && its.Database != nil:
		value = its.Database.URL
	case flag == "backup-to", flag == "from":
		value = its.Backup.Destination().String()
	}
	if value == "" {
		return "its --" + flag
	}
	return human.Escape(condition.Command("--" + flag + "=" + value))
}

// dial connects to Endpoint, but only if the server's own process listens there. The kernel is asked for each connection, because
// another program may take the port when the server stops, and would then get the credentials. dial has the signature of a dialer of
// gRPC, and ignores the address.
func (s *Server) dial(ctx context.Context, _ string) (net.Conn, error) {
	if strings.HasPrefix(s.Endpoint(), "unix") {
		return s.process.dialUnix(ctx, s.address())
	}
	return s.process.dialTCP(ctx, s.address())
}

func (s *Server) has(endpoint string) bool {
	_, wanted := split(endpoint)
	return slices.ContainsFunc(slices.Concat(s.Endpoints, s.ClientURLs), func(u string) bool {
		_, address := split(u)
		return address == wanted
	})
}

func secure(url string) bool {
	scheme, _ := split(url)
	return scheme == "https" || scheme == "unixs"
}

// split returns the parts of an endpoint. It replaces localhost and the wildcards with the loopback address.
func split(endpoint string) (scheme, address string) {
	scheme, address, ok := strings.Cut(endpoint, "://")
	if !ok {
		scheme, address = "http", endpoint
	}
	address = strings.TrimRight(address, "/")
	if host, port, err := net.SplitHostPort(address); err == nil && slices.Contains([]string{"", "localhost", "0.0.0.0", "::"}, host) {
		address = net.JoinHostPort("127.0.0.1", port)
	}
	return scheme, address
}

// The code below makes sure that a TCP connection leads to the process that was found.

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
