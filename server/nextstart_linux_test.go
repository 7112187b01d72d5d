package server

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

func TestReplacedBinary(t *testing.T) {
	p := runningProgram()
	whole, err := os.ReadFile("/bin/sh")
	if err != nil || p.path == "" {
		t.Fatalf("the test's binary is %q (%v)", p.path, err)
	}
	for want, c := range map[string]struct {
		data []byte
		mode os.FileMode
	}{
		"<nil>": {whole, 0o755}, "not executable": {whole, 0o644}, "truncated": {whole[:len(whole)/2], 0o755}, "not a binary": {[]byte("<html>"), 0o755},
	} {
		p.path = filepath.Join(t.TempDir(), "keelson")
		copy(p.header[:], whole) // the test itself may run under an emulator
		if err := errors.Join(os.WriteFile(p.path, c.data, c.mode), p.check()); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

func TestAddressesOfNextStart(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for host, want := range map[string]string{"127.0.0.1:2379": "<nil>", "192.0.2.1:2379": "not an address of this machine", taken.Addr().String(): "in use"} {
		if err := checkAddresses(config.Default().ListenClientURLs, config.URLs{{Scheme: "http", Host: host}}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", host, err, want)
		}
	}
}

func TestPlansForPortAndBinary(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	p := &settingsProof{program: program{path: filepath.Join(t.TempDir(), "keelson")}}
	steps := p.repair(checkAddresses(nil, config.URLs{{Scheme: "http", Host: taken.Addr().String()}}), nil).Steps()
	if len(steps) != 1 || steps[0].Action != remedy.ActionStopOther || !strings.Contains(steps[0].Target, taken.Addr().String()) {
		t.Errorf("the steps for a port in use are %+v", steps)
	}
	for _, mode := range []os.FileMode{0o644, 0} {
		if err := errors.Join(os.WriteFile(p.program.path, nil, 0o600), os.Chmod(p.program.path, mode)); err != nil {
			t.Fatal(err)
		}
		if steps := p.repair(p.program.check(), nil).Steps(); len(steps) != 1 || steps[0].Value != "read and execute "+p.program.path {
			t.Errorf("the steps for a binary with the mode %v are %+v", mode, steps)
		}
	}
}
