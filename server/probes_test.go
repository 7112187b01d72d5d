package server_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// The server waits because the parent of its backup directory is missing. From its first answer on, no probe may fail.
func TestProbesWhileWaiting(t *testing.T) {
	t.Parallel()
	for _, scheme := range []string{"http", "https"} {
		t.Run(scheme, func(t *testing.T) {
			t.Parallel()
			parent, address := filepath.Join(t.TempDir(), "unmounted"), ports.Address(t)
			client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
			get := func(path string) string {
				t.Helper()
				resp, err := client.Get(scheme + "://" + address + path)
				assert.OK(t, err)
				defer resp.Body.Close()
				body, err := io.ReadAll(resp.Body)
				assert.OK(t, err)
				return fmt.Sprintf("%d %s", resp.StatusCode, body)
			}
			has := func(path, want string) {
				t.Helper()
				if got := get(path); !strings.Contains(got, want) {
					t.Errorf("%s: got %q, want %q in it", path, got, want)
				}
			}
			s := nt.Begin(t, comingBack(t, filepath.Join(parent, "backup"), "--auto-tls", "--listen-metrics-urls="+scheme+"://"+address))
			await.Until(t, "the reason in the log", func() bool { return s.Log.Has("the destination cannot be read") == nil })
			has("/livez", "200 ok\n")
			has("/readyz", "503 [-]waiting failed: the server has no data: the destination cannot be read")
			has("/health", `503 {"health":"false","reason":"the server has no data: the destination cannot be read`)
			has("/metrics", "\nkeelson_waiting 1\n")

			assert.OK(t, os.Mkdir(parent, 0o700))
			await.Until(t, "readiness", func() bool {
				has("/livez", "200 ok\n")
				return get("/readyz") == "200 ok\n"
			})
			has("/metrics", "\nkeelson_waiting 0\n")
			has("/metrics", "\netcd_server_has_leader 1\n")
			assert.OK(t, s.Stop())
			if conn, err := net.Dial("tcp", address); err == nil {
				conn.Close()
				t.Error("the metrics port is open after the stop")
			}
		})
	}
}
