package process

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
)

func TestTail(t *testing.T) {
	file := filepath.Join(t.TempDir(), "a.log")
	long := strings.Repeat("x", tailWidth)
	if err := os.WriteFile(file, []byte("one\ntwo\n"+long+"more\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, want := Tail(file, 2), "---- the end of a.log\ntwo\n"+long+"…\n"; got != want {
		t.Errorf("Tail = %q, want %q", got, want)
	}
}

func TestResidentBytes(t *testing.T) {
	if n, err := ResidentBytes(os.Getpid()); err != nil || n < 1<<20 || n > 1<<40 {
		t.Errorf("ResidentBytes = %d, %v, want between 1 MiB and 1 TiB", n, err)
	}
	if _, err := ResidentBytes(-1); err == nil {
		t.Error("ResidentBytes(-1) succeeded, want an error")
	}
}

func TestAnonymousBytes(t *testing.T) {
	if n, err := AnonymousBytes(os.Getpid()); err != nil || n < 1<<16 || n > 1<<40 {
		t.Errorf("AnonymousBytes = %d, %v, want between 64 KiB and 1 TiB", n, err)
	}
}

func TestUsed(t *testing.T) {
	p := child.Run(t, exec.Command("/bin/sh", "-c", "while :; do :; done"))
	await.Until(t, "processor time", func() bool {
		u, err := Used(p.Pid())
		if err != nil {
			t.Fatal(err)
		}
		return u.CPU > 0
	})
	if _, err := Used(-1); err == nil {
		t.Error("Used(-1) succeeded, want an error")
	}
}

func TestWakeUps(t *testing.T) {
	p := child.Run(t, exec.Command("/bin/sh", "-c", "while :; do sleep 0.01; done"))
	await.Until(t, "ten wake-ups", func() bool {
		n, err := WakeUps(p.Pid())
		return err == nil && n >= 10
	})
	if _, err := WakeUps(-1); err == nil {
		t.Error("WakeUps(-1) succeeded, want an error")
	}
}
