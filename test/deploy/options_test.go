package deploy

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// load reads options as the server does, and fails the test on any error or warning.
func load(t *testing.T, in config.Input) config.Options {
	t.Helper()
	opts, warnings, err := config.Load(in)
	if err != nil || len(warnings) > 0 {
		t.Fatalf("load %v: error %v, warnings %v; want neither", in, err, warnings)
	}
	return opts
}

// TestManifest checks that the server accepts the command line of the static pod.
func TestManifest(t *testing.T) {
	var pod struct {
		Spec struct {
			Containers []struct{ Command []string }
		}
	}
	if err := yaml.Unmarshal([]byte(read(t, "kubeadm/etcd.yaml")), &pod); err != nil {
		t.Fatal(err)
	}
	command := pod.Spec.Containers[0].Command
	opts := load(t, config.Input{Args: command[1:]})
	if command[0] != "etcd" || opts.Name != "node1" || opts.DataDir != "/var/lib/etcd" || !opts.ClientTLS.ClientCertAuth {
		t.Errorf("%q is read as %+v", command, opts)
	}
}

// TestSystemdUnit checks that the server accepts the variables in keelson.service and keelson.env.
func TestSystemdUnit(t *testing.T) {
	var environ []string
	for _, m := range regexp.MustCompile(`(?m)^Environment=(.*)$`).FindAllStringSubmatch(read(t, "systemd/keelson.service"), -1) {
		environ = append(environ, m[1])
	}
	if opts := load(t, config.Input{Environ: environ}); opts.DataDir != "/var/lib/keelson/data" {
		t.Errorf("%q is read as %+v", environ, opts)
	}
	variables := read(t, "systemd/keelson.env")
	given := regexp.MustCompile(`(?m)^[A-Z_]+=.*$`).FindAllString(variables, -1)
	if opts := load(t, config.Input{Environ: slices.Concat(environ, given)}); opts.ListenClientURLs.String() != "http://127.0.0.1:2379" {
		t.Errorf("%q is read as %+v", given, opts)
	}
	// Uncommenting the backup variables must enable scheduled backups.
	var backups []string
	for _, m := range regexp.MustCompile(`(?m)^#(KEELSON_BACKUP_(?:SCHEDULE|KEEP|TO)=.*)$`).FindAllStringSubmatch(variables, -1) {
		backups = append(backups, m[1])
	}
	opts := load(t, config.Input{Environ: slices.Concat(environ, given, backups)})
	if opts.BackupSchedule == "" || opts.BackupKeep == 0 {
		t.Errorf("%q is read as %+v", backups, opts)
	}
	// The lines for --peers and --witness must work together with those for TLS.
	peers := []string{"ETCD_NAME=s2"}
	for _, m := range regexp.MustCompile(`(?m)^#((?:KEELSON_PEERS|KEELSON_WITNESS|ETCD_(?:LISTEN_CLIENT|LISTEN_METRICS|PEER|CERT|KEY)_\w+)=.*)$`).FindAllStringSubmatch(variables, -1) {
		peers = append(peers, m[1])
	}
	if opts := load(t, config.Input{Environ: peers}); opts.AdvertiseClientURLs.String() != "https://s2.example:2379" || opts.Witness == "" {
		t.Errorf("%q is read as %+v", peers, opts)
	}
	all := regexp.MustCompile(`(?m)^#?(?:ETCD|KEELSON)_([A-Z_]+)=`).FindAllStringSubmatch(variables, -1)
	if len(all) < 15 {
		t.Fatalf("only %d variables were found", len(all))
	}
	for _, m := range all {
		if flag := strings.ReplaceAll(strings.ToLower(m[1]), "_", "-"); !slices.Contains(config.FlagNames(), flag) {
			t.Errorf("there is no --%s", flag)
		}
	}
}

// TestNotify checks that the server reports readiness on systemd's socket, as Type=notify requires.
func TestNotify(t *testing.T) {
	if !strings.Contains(read(t, "systemd/keelson.service"), "\nType=notify\n") {
		t.Fatal("the unit is not of type notify")
	}
	dir, err := os.MkdirTemp("", "n") // a socket's path must be short
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, "notify")
	socket, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	launch.Run(t, launch.Options{Env: []string{"NOTIFY_SOCKET=" + path}, StopAtEnd: true})
	message := make([]byte, 100)
	n, err := socket.Read(message)
	if err != nil || string(message[:n]) != "READY=1" {
		t.Errorf("notification %q, error %v; want READY=1", message[:n], err)
	}
}

// TestSystemdAnalyze checks the unit with systemd-analyze, if it is installed.
func TestSystemdAnalyze(t *testing.T) {
	unit := read(t, "systemd/keelson.service")
	const start = "\nExecStart=/usr/local/bin/keelson\n"
	if strings.Count(unit, start) != 1 {
		t.Fatal("the unit starts something else")
	}
	analyze, err := exec.LookPath("systemd-analyze")
	if err != nil {
		t.Skip("the unit is not verified: systemd-analyze is not installed")
	}
	path := filepath.Join(t.TempDir(), "keelson.service")
	if err := os.WriteFile(path, []byte(strings.Replace(unit, start, "\nExecStart="+launch.Binary(t, "keelson")+"\n", 1)), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.Command(analyze, "verify", path).CombinedOutput()
	installedUnit := regexp.MustCompile(`(?m)^(/usr)?/lib/systemd/.*\n`) // the tool also reads the machine's units, such as Pgpool-II's
	if out = installedUnit.ReplaceAll(out, nil); err != nil || len(out) > 0 {
		t.Errorf("systemd-analyze verify: error %v, output %s; want neither", err, out)
	}
}

// systemd does not start a unit while a path in these settings fails. The prefix "-" forgives only a missing path.
func TestUnitNeedsNoShare(t *testing.T) {
	needsPath := regexp.MustCompile(`(ReadWritePaths|ReadOnlyPaths|BindPaths|RequiresMountsFor)=.*|ProtectSystem=strict`)
	pages, err := filepath.Glob("../../docs/*/*.md")
	if err != nil || len(pages) == 0 {
		t.Fatalf("the manual has %d pages: %v", len(pages), err)
	}
	for _, name := range append(pages, "../../deploy/systemd/keelson.service", "../../deploy/systemd/keelson.env") {
		text, err := os.ReadFile(name)
		if found := needsPath.Find(text); err != nil || found != nil {
			t.Errorf("%s has %q: %v", name, found, err)
		}
	}
}
