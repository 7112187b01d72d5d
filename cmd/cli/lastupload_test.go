package cli

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// runInBackground starts a command that serves. stop ends it as SIGTERM does.
func runInBackground(t *testing.T, environ []string, line string) (stop func() output) {
	ctx, cancel := context.WithCancel(t.Context())
	ready, ended := make(chan struct{}), make(chan int, 1)
	stderr := &stopAt{text: "ready to serve client requests", stop: sync.OnceFunc(func() { close(ready) })}
	go func() {
		ended <- Run(ctx, &command.Program{Args: strings.Fields(line), Environ: environ, Stderr: stderr})
	}()
	stop = sync.OnceValue(func() output {
		cancel()
		return output{code: <-ended, stderr: stderr.String()}
	})
	t.Cleanup(func() { stop() })
	await.Value(t, "the server to be ready", ready)
	return stop
}

// blockDirectory puts a file in the place of a directory.
func blockDirectory(t *testing.T, dir string) {
	assert.OK(t, errors.Join(os.Rename(dir, dir+".away"), os.WriteFile(dir, nil, 0o600)))
}

func wantFailedUpload(t *testing.T, got output) {
	t.Helper()
	if got.code != 1 || !strings.Contains(got.stderr, "the continuous backup may lack the last writes") {
		t.Errorf("got %+v, want exit code 1 and the reason", got)
	}
}

// The exit code tells a script whether it may delete the data directory.
func TestFailedLastUploadIsExitCode1(t *testing.T) {
	for _, line := range []string{
		"--data-dir=DIR --listen-client-urls=URL --advertise-client-urls=URL --listen-peer-urls=PEER",
		"kine --endpoint=sqlite://DIR/state.db --listen-address=URL --metrics-bind-address=0",
	} {
		for _, blocked := range []bool{true, false} {
			place, url := filepath.Join(t.TempDir(), "backup"), nt.FreeURL(t)
			line := strings.NewReplacer("DIR", shortdir.New(t), "URL", url, "PEER", nt.FreeURL(t)).Replace(line)
			stop := runInBackground(t, []string{"KEELSON_BACKUP_TO=" + place, "KEELSON_BACKUP_CONTINUOUS=10ms"}, line)
			mustRun(t, nil, "put uploaded v --endpoints "+url)
			nt.AwaitBackup(t, place, 2)
			if blocked {
				blockDirectory(t, place)
				mustRun(t, nil, "put last v --endpoints "+url)
				wantFailedUpload(t, stop())
			} else if got := stop(); got.code != 0 {
				t.Errorf("the backup has every write, but the server ends with %+v", got)
			}
		}
	}
}

func TestFailedLastUploadOfAHostIsExitCode1(t *testing.T) {
	t.Parallel()
	dir, place, ca := shortdir.New(t), filepath.Join(t.TempDir(), "backup"), testcert.Root("clients")
	h := &realHost{t: t, dir: dir, url: strings.Replace(nt.FreeURL(t), "http", "https", 1), ca: ca}
	own, client, trusted := h.save("host", ca.Server("localhost")), h.save("red", ca.Client("red")), tempFile(t, []byte(ca.PEM()))
	assert.OK(t, os.Mkdir(place, 0o700))
	stop := runInBackground(t, nil, "host --backup-continuous=1h --backup-to="+place+" --data-dir="+dir+" --listen-client-urls="+h.url+
		" --cert-file="+own+" --key-file="+own+" --trusted-ca-file="+trusted)
	mustRun(t, nil, "store create red --client-name red --data-dir "+dir)
	blockDirectory(t, place)
	mustRun(t, nil, "put last v --endpoints "+h.url+" --insecure-skip-tls-verify --cert "+client+" --key "+client)
	got := stop()
	wantFailedUpload(t, got)
	assert.Equal(t, strings.Contains(got.stderr, "the store red: "), true)
}
