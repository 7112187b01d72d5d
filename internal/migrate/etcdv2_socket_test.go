package migrate

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
)

func TestV2KeysAreFoundThroughASocket(t *testing.T) {
	t.Chdir(t.TempDir()) // the path of a socket must be short
	for _, endpoint := range []string{"unix://plain", "unixs://secure", "unix://localhost:2379/"} {
		scheme, socket, _ := strings.Cut(strings.TrimSuffix(endpoint, "/"), "://")
		listener, err := net.Listen("unix", socket)
		if err != nil {
			t.Fatal(err)
		}
		answer := func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprint(w, `{"node":{"dir":true,"nodes":[{"key":"/a"}]}}`)
		}
		server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.HandlerFunc(answer)}}
		if scheme == "unixs" {
			server.StartTLS()
		} else {
			server.Start()
		}
		keys, err := Client{SkipVerify: true}.v2Keys(t.Context(), endpoint)
		server.Close()
		if err != nil || !slices.Equal(keys, []string{"/a"}) {
			t.Errorf("%s: got %q, %v", endpoint, keys, err)
		}
	}
}
