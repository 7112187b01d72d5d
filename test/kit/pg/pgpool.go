package pg

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// Pgpool is a Pgpool-II in front of some servers.
type Pgpool struct {
	primary *Server
	dir     string
	port    int
}

// RunPgpool starts a Pgpool-II, and kills it when the test ends. The first server is the primary. The settings go into pgpool.conf.
// Apart from them, its addresses and its passwords, Pgpool-II has its defaults.
func RunPgpool(tb testing.TB, settings map[string]string, servers ...*Server) *Pgpool {
	tb.Helper()
	check := func(err error) {
		tb.Helper()
		if err != nil {
			tb.Fatal("pg: Pgpool-II: ", err)
		}
	}
	program, err := findProgram("pgpool")
	if err != nil {
		tb.Fatal("pg: Pgpool-II is not installed; make pgpool installs it, or says how")
	}
	w := servers[0].workspace
	p := &Pgpool{primary: servers[0]}
	p.dir, err = w.newDir("pgpool")
	check(err)
	check(p.configure(settings, servers))
	proc, err := child.Start(w.command(p.dir, program, "--dont-detach", "--config-file="+p.path("conf"), "--pcp-file="+p.path("pcp")),
		child.Options{Log: p.path("log")})
	check(err)
	tb.Cleanup(func() {
		if tb.Failed() {
			tb.Logf("the log of Pgpool-II ends:\n%s", proc.Tail())
		}
		// Pgpool-II removes its shared memory only if it stops cleanly.
		ctx, cancel := context.WithTimeout(context.Background(), await.Limit)
		defer cancel()
		_ = proc.Signal(syscall.SIGINT) // an error means that the process has exited
		select {
		case <-proc.Exited():
		case <-ctx.Done():
		}
		proc.Kill()
		check(os.RemoveAll(p.dir))
	})
	ctx, cancel := context.WithTimeout(tb.Context(), await.Limit)
	defer cancel()
	check(proc.AwaitLog(ctx, "successfully started"))
	return p
}

func (p *Pgpool) configure(settings map[string]string, servers []*Server) error {
	port, err := ports.Free()
	pcpPort, pcpErr := ports.Free()
	if err := errors.Join(err, pcpErr); err != nil {
		return err
	}
	p.port = port
	all := map[string]string{
		"backend_clustering_mode": "streaming_replication",
		"listen_addresses":        "127.0.0.1",
		"port":                    strconv.Itoa(port),
		"pcp_listen_addresses":    "127.0.0.1",
		"pcp_port":                strconv.Itoa(pcpPort),
		"socket_dir":              p.dir, // before version 4.4
		"unix_socket_directories": p.dir,
		"pcp_socket_dir":          p.dir,
		"logdir":                  p.dir,
		"pid_file_name":           p.path("pid"),
		"pool_passwd":             p.path("passwd"),
		"sr_check_user":           Superuser,
	}
	for i, s := range servers {
		n := strconv.Itoa(i)
		all["backend_hostname"+n], all["backend_port"+n], all["backend_weight"+n] = "127.0.0.1", strconv.Itoa(s.port), "1"
	}
	maps.Copy(all, settings)
	var conf strings.Builder
	for _, name := range slices.Sorted(maps.Keys(all)) {
		fmt.Fprintf(&conf, "%s = %s\n", name, quote(all[name]))
	}
	w := p.primary.workspace
	return errors.Join(w.writeFile(p.path("conf"), []byte(conf.String())), w.writeFile(p.path("pcp"), nil),
		w.writeFile(p.path("passwd"), []byte(Superuser+":TEXT"+w.password+"\n")))
}

func (p *Pgpool) path(name string) string { return filepath.Join(p.dir, "pgpool."+name) }

// Address returns the host and port that Pgpool-II listens on.
func (p *Pgpool) Address() string { return ports.At(p.port) }

// URL returns the URL that reaches a database through Pgpool-II.
func (p *Pgpool) URL(database string) string {
	return clientURL(p.Address(), url.UserPassword(Superuser, p.primary.Password()), database, url.Values{"sslmode": {"disable"}})
}
