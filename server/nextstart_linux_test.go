package server

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/config"
)

func TestAddressesOfNextStart(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for host, want := range map[string]string{"127.0.0.1:2379": "<nil>", "192.0.2.1:2379": "cannot bind 192.0.2.1:2379: cannot assign", taken.Addr().String(): "in use"} {
		if err := checkAddresses(config.Default().ListenClientURLs, config.URLs{{Scheme: "http", Host: host}}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", host, err, want)
		}
	}
}

func TestPrivateTmp(t *testing.T) {
	mounts := disk.MountTable{Mounts: []disk.MountPoint{
		{Root: "/", Point: "/"},
		{Root: "/var/tmp/systemd-private-1-keelson.service-a/tmp", Point: "/var/tmp"},
		{Root: "/srv/backups", Point: "/var/tmp/bound"},
	}}
	for _, c := range []struct{ data, backup, want string }{
		{"/data", "/var/tmp/b", "/var/tmp/b"},
		{"/var/tmp/d", "/srv/b", "/var/tmp/d"},
		{"/tmp/d", "/var/tmp/bound/b", ""},
	} {
		if got := inPrivateTmp(mounts, &config.Options{DataDir: c.data, BackupTo: c.backup}); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
