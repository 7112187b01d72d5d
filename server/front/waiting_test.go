package front

import (
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/config"
)

func TestWaitingIsToldToSystemd(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	systemd, err := net.ListenPacket("unixgram", path)
	if err != nil {
		t.Fatal(err)
	}
	defer systemd.Close()
	systemd.SetDeadline(time.Now().Add(time.Minute))
	t.Setenv("NOTIFY_SOCKET", path)
	for peers, want := range map[string]string{"": "STATUS=waiting: two lines", "http://a:1": "STATUS=waiting: two lines\nREADY=1"} {
		NewWaiting(new(config.Options), false).Report("a guest in another program says nothing")
		NewWaiting(&config.Options{Peers: peers}, true).Report("two\nlines")
		got := make([]byte, 100)
		if n, _, err := systemd.ReadFrom(got); err != nil || string(got[:n]) != want {
			t.Errorf("--peers=%s: got %q, %v; want %q", peers, got[:n], err, want)
		}
	}
}
