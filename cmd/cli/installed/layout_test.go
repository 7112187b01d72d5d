package installed_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/fakesystemd"
)

func packagePlace(t *testing.T) (*installed.Layout, *fakesystemd.Machine) {
	m := fakesystemd.New(t, func(ctx context.Context, _, _ []string) int {
		<-ctx.Done()
		return 0
	})
	place, err := installed.At(&command.Program{Root: m.Root, Systemctl: m.Systemctl, Environ: []string{"ETCD_NAME=caller"}}, "")
	if err != nil {
		t.Fatal(err)
	}
	return place, m
}

func optionsOf(place *installed.Layout) (config.Options, error) {
	launch, err := place.Launch()
	if err != nil {
		return config.Options{}, err
	}
	return launch.Options()
}

func write(t *testing.T, path, text string) {
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestEdited(t *testing.T) {
	shipped, err := os.ReadFile("../../../deploy/systemd/keelson.env")
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		file, dropIn string
		want         bool
	}{
		{file: string(shipped)},
		{file: "# older words\r\nETCD_ADVERTISE_CLIENT_URLS='http://127.0.0.1:2379'\r\nETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2379\r\n"},
		{file: string(shipped), dropIn: "GOMEMLIMIT=1GiB"},
		{file: string(shipped), dropIn: "ETCD_DATA_DIR=/srv/data", want: true},
		{file: string(shipped) + "GOMEMLIMIT=1GiB\n", want: true},
		{file: string(shipped) + "ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:1\n", want: true},
		{file: "ETCD_NAME=\n", want: true},
	} {
		place, m := packagePlace(t)
		write(t, place.EnvFile, c.file)
		m.Unit["Environment"] += " " + c.dropIn
		if got, err := place.Launch(); got.Edited != c.want || err != nil {
			t.Errorf("%q with the drop-in %q: got %v, %v", c.file[max(0, len(c.file)-50):], c.dropIn, got.Edited, err)
		}
	}
}

func TestOptions(t *testing.T) {
	place, m := packagePlace(t)
	if _, err := optionsOf(place); !errors.Is(err, installed.ErrNoSettings) {
		t.Errorf("without a file: %v", err)
	}
	m.Unit["Environment"] += ` KEELSON_BACKUP_TO=/unit "KEELSON_BACKUP_SCHEDULE=0 2 * * *"`
	write(t, place.EnvFile, "KEELSON_BACKUP_TO=/first\nKEELSON_BACKUP_TO=/last\n")
	o, err := optionsOf(place)
	if err != nil || o.Name != fakesystemd.Hostname || o.DataDir != place.DataDir || o.BackupTo != "/last" || o.BackupSchedule != "0 2 * * *" {
		t.Errorf("with variables: %q, %q, %q, %q, %v", o.Name, o.DataDir, o.BackupTo, o.BackupSchedule, err)
	}

	place, m = packagePlace(t)
	write(t, place.ConfigFile, "data-dir: /from/yaml\n")
	write(t, place.EnvFile, "ETCD_CONFIG_FILE="+place.ConfigFile)
	if o, err := optionsOf(place); err != nil || o.Name != "default" || o.DataDir != "/from/yaml" {
		t.Errorf("with a configuration file: %q, %q, %v", o.Name, o.DataDir, err)
	}
	write(t, place.EnvFile, "")
	m.SetExecStart("/usr/bin/keelson serve --config-file " + place.ConfigFile)
	if o, err := optionsOf(place); err != nil || o.DataDir != "/from/yaml" {
		t.Errorf("with arguments: %q, %v", o.DataDir, err)
	}
	for _, line := range []string{"/bin/sh -c keelson", "/usr/bin/keelson $FLAGS", "/usr/bin/keelson host", "/usr/bin/keelson --data-dir /a b"} {
		m.SetExecStart(line)
		if _, err := optionsOf(place); err == nil || !strings.Contains(err.Error(), "its ExecStart ("+line+")") {
			t.Errorf("%s: %v", line, err)
		}
	}
	m.Unit["LoadState"] = "not-found"
	if _, err := optionsOf(place); !errors.Is(err, installed.ErrNotInstalled) {
		t.Errorf("without a unit: %v", err)
	}
}

func TestDir(t *testing.T) {
	if _, err := installed.At(new(command.Program), ""); !errors.Is(err, installed.ErrNotInstalled) {
		t.Errorf("a Program without a root: %v", err)
	}
	dir := t.TempDir()
	place, err := installed.At(new(command.Program), dir)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := optionsOf(place); !errors.Is(err, installed.ErrNoSettings) {
		t.Errorf("without a file: %v", err)
	}
	write(t, filepath.Join(dir, "keelson.yaml"), "name: a\n")
	o, err := optionsOf(place)
	if launch, _ := place.Launch(); err != nil || o.Name != "a" || !launch.Edited {
		t.Errorf("got %q, %v, edited %v", o.Name, err, launch.Edited)
	}
	if err := place.Start(t.Context()); err == nil {
		t.Error("a directory has started a service")
	}
}

func TestService(t *testing.T) {
	place, m := packagePlace(t)
	for _, step := range []struct {
		do     func(context.Context) error
		active bool
	}{{place.Start, true}, {place.Stop, false}} {
		if err := step.do(t.Context()); err != nil {
			t.Fatal(err)
		}
		if active, err := place.Active(t.Context()); active != step.active || err != nil {
			t.Errorf("after %q: active %v, %v", m.Calls(), active, err)
		}
	}
	if got := m.Calls(); !slices.Equal(got, []string{"enable", "start", "stop"}) {
		t.Errorf("calls: %q", got)
	}
	if uid, gid, err := place.Owner(); uid != os.Geteuid() || gid != os.Getegid() || err != nil {
		t.Errorf("owner: %d, %d, %v", uid, gid, err)
	}
	m.Unit["User"] = "no-such-keelson"
	if _, _, err := place.Owner(); err == nil {
		t.Error("an unknown user owns the files")
	}
}
