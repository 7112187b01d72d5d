package server_test

import (
	"io"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// Everybody can read the command line. It must show no password, and nothing of a program that embeds the server.
func TestCommandLineHasNoSecrets(t *testing.T) {
	args := os.Args
	t.Cleanup(func() { os.Args = args })
	for owns, secret := range map[bool]string{true: "--endpoint=postgres://user:secret@db", false: "--token=secret"} {
		os.Args = []string{"program", secret}
		opts := nt.Must[config.Options](t)(nt.NewMembers(t, 1).Options(0, config.ClusterStateNew, "--enable-pprof"))
		p := nt.Must[*server.Process](t)(server.Open(t.Context(), opts, server.Environment{Logger: slog.New(slog.DiscardHandler), OwnsProcess: owns}))
		n := &nt.Node{Process: p}
		stop := nt.Run(t, n)
		for _, path := range []string{"/debug/vars", "/debug/pprof/cmdline"} {
			resp := nt.Must[*http.Response](t)(http.Get("http://" + n.Address() + path))
			body := string(nt.Must[[]byte](t)(io.ReadAll(resp.Body)))
			resp.Body.Close()
			if resp.StatusCode != http.StatusOK || strings.Contains(body, "secret") || strings.Contains(body, "program") != owns {
				t.Errorf("%s with %s: %s, %.200s", path, secret, resp.Status, body)
			}
		}
		stop()
	}
}
