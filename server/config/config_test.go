package config

import (
	"errors"
	"flag"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/settings"
)

func load(t *testing.T, in Input) (Options, []Warning) {
	t.Helper()
	o, warnings, err := Load(in)
	if err != nil {
		t.Fatal(err)
	}
	o.ConfigFile, o.origin = "", nil // tests compare the options, not the path
	return o, warnings
}

// warnedFlags returns the flags that caused warnings, except for --name.
func warnedFlags(warnings []Warning) []string {
	var names []string
	for _, w := range warnings {
		if w.Flag != "name" {
			names = append(names, w.Flag)
		}
	}
	return names
}

func writeFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "etcd.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestDefaults(t *testing.T) {
	o, warnings := load(t, Input{})
	want := Default()
	want.DataDir = "default.etcd"
	want.QuotaBackendBytes = 2 << 30
	want.CompactionBatchLimit = 1000
	want.CompactionSleepInterval = 10 * time.Millisecond
	want.WatchProgressNotifyInterval = 10 * time.Minute
	if !reflect.DeepEqual(o, want) {
		t.Errorf("got  %+v\nwant %+v", o, want)
	}
	if len(warnings) != 1 || warnings[0].Flag != "name" {
		t.Errorf("got warnings %v, want only one about --name", warnings)
	}
	if got := o.RequestTimeout(); got != 7*time.Second {
		t.Errorf("RequestTimeout() = %v, want 7s", got)
	}
}

// TestKubeadm loads the flags of kubeadm's static pod, from version 1.37 and from older versions.
func TestKubeadm(t *testing.T) {
	args := strings.Fields(`--advertise-client-urls=https://10.0.0.5:2379
		--cert-file=/etc/kubernetes/pki/etcd/server.crt --client-cert-auth=true --data-dir=/var/lib/etcd
		--initial-advertise-peer-urls=https://10.0.0.5:2380 --initial-cluster=cp1=https://10.0.0.5:2380
		--key-file=/etc/kubernetes/pki/etcd/server.key
		--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.5:2379 --listen-metrics-urls=http://127.0.0.1:2381
		--listen-peer-urls=https://10.0.0.5:2380 --name=cp1 --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
		--peer-client-cert-auth=true --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
		--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt --snapshot-count=10000
		--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt`)
	newer := append(slices.Clone(args), "--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s")
	older := append(slices.Clone(args), "--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s")

	a, warnings := load(t, Input{Args: newer})
	if got := warnedFlags(warnings); len(got) > 0 {
		t.Errorf("newer kubeadm: got warnings %v, want none", warnings)
	}
	b, warnings := load(t, Input{Args: older})
	if got := warnedFlags(warnings); !slices.Equal(got, []string{"experimental-watch-progress-notify-interval", "experimental-initial-corrupt-check"}) {
		t.Errorf("older kubeadm: got warnings %v, want one for each experimental flag", warnings)
	}
	if !reflect.DeepEqual(a, b) {
		t.Errorf("want equal options from both kubeadm versions:\nnewer %+v\nolder %+v", a, b)
	}
	if a.ListenClientURLs.String() != "https://10.0.0.5:2379,https://127.0.0.1:2379" ||
		a.WatchProgressNotifyInterval != 5*time.Second || !a.ClientTLS.ClientCertAuth ||
		a.PeerTLS.TrustedCAFile != "/etc/kubernetes/pki/etcd/ca.crt" || !a.FeatureGates.Enabled("InitialCorruptCheck") {
		t.Errorf("the options do not match kubeadm's flags: %+v", a)
	}
	if err := a.VerifyBootstrap(t.Context(), a.Machine); err != nil {
		t.Error(err)
	}
}

func TestEnvironment(t *testing.T) {
	o, warnings := load(t, Input{
		Args:    []string{"-name=here"},
		Environ: []string{"ETCD_DATA_DIR=/there", "ETCD_PRE_VOTE=false", "ETCD_HOST=10.0.0.1", "ETCD_VERSION=v3.7.5", "ETCD_METRICS=", "PATH=/bin"},
	})
	if o.Name != "here" || o.DataDir != "/there" || o.PreVote || o.Metrics != MetricsBasic {
		t.Errorf("the options do not match the flags and variables: %+v", o)
	}
	if got := warnedFlags(warnings); !slices.Equal(got, []string{"ETCD_VERSION", "ETCD_HOST"}) {
		t.Errorf("got warnings %v, want ones about ETCD_VERSION and ETCD_HOST", warnings)
	}
}

func TestEnvironmentErrors(t *testing.T) {
	_, _, err := Load(Input{Args: []string{"--name=a"}, Environ: []string{"ETCD_NAME="}})
	if !errors.Is(err, ErrShadowedEnv) {
		t.Errorf("flag and variable both set: got %v, want ErrShadowedEnv", err)
	}
	_, _, err = Load(Input{Environ: []string{"ETCD_HEARTBEAT_INTERVAL=100 # ms"}})
	if err == nil || err.Error() != `invalid value "100 # ms" for ETCD_HEARTBEAT_INTERVAL: parse error: --heartbeat-interval takes a whole number that is not negative` || errors.Is(err, ErrUsage) {
		t.Errorf("invalid variable: got error %v, want a parse error that is not ErrUsage", err)
	}
}

func TestHelpAndVersionFlags(t *testing.T) {
	for args, want := range map[string]error{"-h": ErrHelp, "--help": ErrHelp, "--version": ErrVersion, "-version": ErrVersion} {
		if _, _, err := Load(Input{Args: []string{args}}); !errors.Is(err, want) {
			t.Errorf("%s: got error %v, want ErrHelp for help and ErrVersion for version", args, err)
		}
	}
}

func TestFile(t *testing.T) {
	path := writeFile(t, `
name: m1
data-dir: /var/lib/etcd
listen-client-urls: https://127.0.0.1:2379,https://127.0.0.2:2379
advertise-client-urls: https://127.0.0.1:2379
client-transport-security:
  cert-file: server.crt
  key-file: server.key
  client-cert-auth: true
  trusted-ca-file: ca.crt
  allowed-hostname: [a.test]
peer-transport-security: {auto-tls: true}
socket-options: {reuse-port: true}
quota-backend-bytes: 8589934592
watch-progress-notify-interval: 5000000000
log-outputs: [stdout, a.log]
cors: https://a.test:443
host-whitelist: a.test,b.test
feature-gates: InitialCorruptCheck=true
auto-compaction-mode: revision
auto-compaction-retention: "1000"
datastore: postgres://db/kine
`)
	// With a configuration file, all other arguments and all environment variables are ignored.
	o, warnings := load(t, Input{Args: []string{"--config-file", path, "--name=other"}, Environ: []string{"ETCD_DATA_DIR=/other"}})
	if got := warnedFlags(warnings); !slices.Equal(got, []string{"ETCD_DATA_DIR"}) {
		t.Errorf("got warnings %v, want one about ETCD_DATA_DIR", warnings)
	}
	want := Default()
	want.Name, want.DataDir, want.Datastore = "m1", "/var/lib/etcd", "postgres://db/kine"
	want.ListenClientURLs = mustURLs("https://127.0.0.1:2379,https://127.0.0.2:2379")
	want.AdvertiseClientURLs = mustURLs("https://127.0.0.1:2379")
	want.InitialCluster = "m1=http://localhost:2380"
	want.ClientTLS = TLS{CertFile: "server.crt", KeyFile: "server.key", ClientCertAuth: true, TrustedCAFile: "ca.crt", AllowedHostnames: []string{"a.test"}}
	want.PeerTLS.AutoTLS = true
	want.SocketOptions.ReusePort = true
	want.QuotaBackendBytes = 8 << 30
	want.WatchProgressNotifyInterval = 5 * time.Second
	want.LogOutputs = []string{"stdout", "a.log"}
	want.CORS, want.HostWhitelist = List{"https://a.test:443"}, List{"a.test", "b.test"}
	want.FeatureGates = Gates{"InitialCorruptCheck": true}
	want.AutoCompactionMode, want.AutoCompactionRetention = settings.CompactionRevision, "1000"
	want.EnsureDefaults()
	if !reflect.DeepEqual(o, want) {
		t.Errorf("got  %+v\nwant %+v", o, want)
	}
	if c, err := o.AutoCompaction(); err != nil || c != (settings.Compaction{Revisions: 1000}) {
		t.Errorf("AutoCompaction() = %v, %v; want 1000 revisions", c, err)
	}
}

func TestFileByEnvironment(t *testing.T) {
	path := writeFile(t, `{"name": "m1"}`)
	if o, _ := load(t, Input{Environ: []string{"ETCD_CONFIG_FILE=" + path, "ETCD_NAME=m2"}}); o.Name != "m1" {
		t.Errorf("got name %q, want m1 from the file", o.Name)
	}
}

func TestFileOfAnOlderRelease(t *testing.T) {
	path := writeFile(t, `
name: m1
experimental-watch-progress-notify-interval: 5000000000
experimental-snapshot-catch-up-entries: 7
experimental-initial-corrupt-check: true
experimental-enable-lease-checkpoint: true
experimental-peer-skip-client-san-verification: true
experimental-memory-mlock: true
peer-transport-security: {cert-file: p.crt}
listen-peer-urls: unixs:///run/p.sock
feature-gates: LeaseCheckpoint=false
enable-v2: true
socket-options: {reuse: true}
`)
	o, warnings := load(t, Input{Args: []string{"--config-file", path}})
	want := []string{
		"enable-v2", "socket-options.reuse", "experimental-watch-progress-notify-interval",
		"experimental-memory-mlock", "experimental-peer-skip-client-san-verification", "experimental-snapshot-catch-up-entries",
		"experimental-initial-corrupt-check", "experimental-enable-lease-checkpoint", "feature-gates",
	}
	if got := warnedFlags(warnings); !slices.Equal(got, want) {
		t.Errorf("warnings:\n got %v\nwant %v", got, want)
	}
	if o.WatchProgressNotifyInterval != 5*time.Second || o.SnapshotCatchUpEntries != 7 ||
		!reflect.DeepEqual(o.PeerTLS, TLS{CertFile: "p.crt", SkipClientSANVerify: true}) ||
		o.FeatureGates.String() != "InitialCorruptCheck=true,LeaseCheckpoint=false" {
		t.Errorf("the options do not match the file: %+v", o)
	}
}

func TestFileErrors(t *testing.T) {
	for text, want := range map[string]string{
		"name: [":                               "yaml",
		"- name":                                "expected a mapping",
		"name: 5":                               "name: expected text in quotes, but found a number",
		"watch-progress-notify-interval: 5x":    `watch-progress-notify-interval: "5x" must be a duration`,
		"listen-client-urls: ftp://1":           "URL scheme must be",
		"feature-gates: Foo=true":               "unrecognized feature gate: Foo",
		"election-timeout: 1":                   "at least as 5 times",
		"initial-cluster-state: foo":            `unexpected clusterState "foo"`,
		"discovery-config: {token: t}":          "both --discovery-token and --discovery-endpoints must be set",
		"experimental-initial-corrupt-check: 1": "experimental-initial-corrupt-check",
	} {
		_, _, err := Load(Input{Args: []string{"--config-file", writeFile(t, text)}})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
	if _, _, err := Load(Input{Args: []string{"--config-file", "/nonexistent"}}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("missing file: got error %v, want ErrNotExist", err)
	}
}

// TestAliases checks that each old flag name sets the flag or feature gate that replaces it.
func TestAliases(t *testing.T) {
	for _, a := range aliases() {
		o := Default()
		f := newFlags(&o)
		text := "7"
		if a.flag != "" {
			text = valueUnlike(f.Lookup(a.flag).DefValue)
		}
		if a.gate != "" {
			text = "true"
		}
		if err := f.Parse([]string{"--" + a.old + "=" + text}); err != nil {
			t.Fatal(err)
		}
		warnings, err := f.applyAliases(map[string]bool{a.old: true})
		if err != nil || len(warnings) != 1 {
			t.Errorf("%s: got warnings %v and error %v, want one warning and no error", a.old, warnings, err)
		}
		if a.flag != "" {
			if got := f.Lookup(a.flag).Value.String(); got != text {
				t.Errorf("%s=%s: --%s is %q, want the alias's value", a.old, text, a.flag, got)
			}
		}
		if a.gate != "" && o.FeatureGates.String() != a.gate+"=true" {
			t.Errorf("%s: gates are %v, want only the alias's gate enabled", a.old, o.FeatureGates)
		}
	}
}

func valueUnlike(def string) string {
	switch {
	case def == "false":
		return "true"
	case strings.HasSuffix(def, "s"):
		return "7s"
	}
	return "7"
}

func TestAliasYieldsToItsSuccessor(t *testing.T) {
	o, _ := load(t, Input{Args: strings.Fields("--max-learners=3 --experimental-max-learners=2 --feature-gates=InitialCorruptCheck=false --experimental-initial-corrupt-check")})
	if o.MaxLearners != 3 || o.FeatureGates.Enabled("InitialCorruptCheck") {
		t.Errorf("got MaxLearners %d and gates %v, want 3 and InitialCorruptCheck=false", o.MaxLearners, o.FeatureGates)
	}
	_, _, err := Load(Input{Args: []string{"--experimental-max-learners=x"}})
	if !errors.Is(err, ErrUsage) || err.Error() != `invalid value "x" for flag -experimental-max-learners: parse error: --max-learners takes a whole number` {
		t.Errorf("invalid value: got error %v, want an ErrUsage that names the alias", err)
	}
}

func TestInertFlagsWarnOnce(t *testing.T) {
	for _, in := range inertFlags() {
		o := Default()
		text := valueUnlike(newFlags(&o).Lookup(in.name).DefValue)
		if in.name == "v2-deprecation" {
			text = "gone"
		}
		_, warnings := load(t, Input{Args: []string{"--" + in.name + "=" + text}})
		if got := warnedFlags(warnings); !slices.Equal(got, []string{in.name}) {
			t.Errorf("%s: got warnings %v, want one about this flag", in.name, warnings)
		}
	}
}

func TestObsoleteFlagsDoNotWarn(t *testing.T) {
	_, warnings := load(t, Input{Args: []string{"-v", "--snapshot", "--cluster-active-size=3"}})
	if got := warnedFlags(warnings); len(got) != 0 {
		t.Errorf("got warnings about %v, want none", got)
	}
}

func TestBcryptCost(t *testing.T) {
	for cost, want := range map[string][]string{"3": {"bcrypt-cost"}, "4": nil, "31": nil, "32": {"bcrypt-cost"}} {
		if _, warnings := load(t, Input{Args: []string{"--bcrypt-cost=" + cost}}); !slices.Equal(warnedFlags(warnings), want) {
			t.Errorf("cost %s: got warnings %v, want one about the cost only if it is outside 4 to 31", cost, warnings)
		}
	}
}

func TestAutoCompaction(t *testing.T) {
	for _, c := range []struct {
		mode, retention string
		want            settings.Compaction
	}{
		{settings.CompactionPeriodic, "0", settings.Compaction{}},
		{settings.CompactionPeriodic, "5", settings.Compaction{Period: 5 * time.Hour}},
		{settings.CompactionPeriodic, "30m", settings.Compaction{Period: 30 * time.Minute}},
		{settings.CompactionRevision, "0", settings.Compaction{}},
		{settings.CompactionRevision, "1000", settings.Compaction{Revisions: 1000}},
	} {
		o := Options{AutoCompactionMode: c.mode, AutoCompactionRetention: c.retention}
		if got, err := o.AutoCompaction(); err != nil || got != c.want {
			t.Errorf("mode %s, retention %s: wrong compaction %v, or error %v", c.mode, c.retention, got, err)
		}
	}
}

// TestAdvertise checks that unset names and addresses get etcd's defaults.
func TestAdvertise(t *testing.T) {
	o, _ := load(t, Input{Args: []string{"--name=abc"}})
	if o.InitialCluster != "abc=http://localhost:2380" || o.DataDir != "abc.etcd" {
		t.Errorf("got cluster %q and data directory %q, want both derived from the name abc", o.InitialCluster, o.DataDir)
	}
	o, _ = load(t, Input{Args: strings.Fields("--name=abc --initial-advertise-peer-urls=http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:2")})
	if o.InitialCluster != "abc=http://127.0.0.1:1,abc=http://127.0.0.1:2" {
		t.Errorf("got cluster %q, want sorted URLs without duplicates", o.InitialCluster)
	}
	o, _ = load(t, Input{Args: strings.Fields("--name=abc --listen-peer-urls=http://0.0.0.0:77")})
	want := "abc=http://localhost:2380"
	if host, err := defaultHost(); err == nil {
		want = "abc=http://" + host + ":77"
	}
	if o.InitialCluster != want {
		t.Errorf("cluster %q, want %q", o.InitialCluster, want)
	}
}

func TestVerifyBootstrap(t *testing.T) {
	for args, ok := range map[string]bool{
		"": true,
		// One address, written in two ways.
		"--initial-cluster=default=http://[::1]:1 --initial-advertise-peer-urls=http://[0:0:0:0:0:0:0:1]:1": true,
		// A joining member may advertise URLs that differ from its URLs in --initial-cluster.
		"--initial-cluster=default=http://127.0.0.1:1,b=http://127.0.0.1:2 --initial-cluster-state=existing": true,
		"--initial-cluster=b=http://127.0.0.1:2 --initial-cluster-state=existing":                            false,
	} {
		o, _ := load(t, Input{Args: strings.Fields(args)})
		if err := o.VerifyBootstrap(t.Context(), o.Machine); (err == nil) != ok {
			t.Errorf("%s: unexpected result of VerifyBootstrap: %v", args, err)
		}
	}
}

func TestGates(t *testing.T) {
	g := Gates{}
	if err := g.Set("AllAlpha=true,LeaseCheckpoint=false"); err != nil {
		t.Fatal(err)
	}
	if g.Enabled("LeaseCheckpoint") || !g.Enabled("PriorityRequest") || !g.Enabled("FastLeaseKeepAlive") || g.Enabled("AllBeta") {
		t.Errorf("the wrong gates are enabled: %v", g)
	}
	if got := g.Features(); !slices.Equal(got, []Feature{{"CompactHashCheck", "ALPHA", true}, {"InitialCorruptCheck", "ALPHA", true}, {"SetMemberLocalAddr", "ALPHA", true}}) {
		t.Errorf("got features %v, want the three gates that have an effect, all enabled", got)
	}
}

// TestFlagsShown checks that the help lists every flag that has a usage text.
func TestFlagsShown(t *testing.T) {
	o := Default()
	f := newFlags(&o)
	var shown []string
	for _, g := range f.groups {
		shown = append(shown, g.flags...)
	}
	f.VisitAll(func(fl *flag.Flag) {
		if fl.Usage != "" && !slices.Contains(shown, fl.Name) {
			t.Errorf("--%s is missing", fl.Name)
		}
	})
}

func TestHelp(t *testing.T) {
	shown := map[string]int{}
	for _, g := range FlagGroups() {
		for _, fl := range g.Flags {
			shown[fl.Name]++
		}
	}
	o := Default()
	newFlags(&o).VisitAll(func(fl *flag.Flag) {
		n := shown[fl.Name]
		_, old := fl.Value.(*aliasValue)
		_, gone := fl.Value.(obsolete)
		if want := 1; !old && !gone && n != want || (old || gone) && n != 0 {
			t.Errorf("--%s is shown %d times", fl.Name, n)
		}
	})
}

func TestVersion(t *testing.T) {
	text := &strings.Builder{}
	if err := Version(text, Build{Version: "0.1.0"}); err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(text.String(), "\n")
	if lines[0] != "etcd Version: 3.7.5" || !strings.HasPrefix(lines[1], "Git SHA: ") ||
		!strings.HasPrefix(lines[2], "Go Version: go1.") || !strings.HasPrefix(lines[3], "Go OS/Arch: ") || lines[4] != "Keelson Version: 0.1.0" {
		t.Errorf("want etcd's four version lines and then Keelson's, got:\n%s", text)
	}
}

// TestBackups loads the backup options from flags, variables and a file. Incomplete options must be rejected.
func TestBackups(t *testing.T) {
	want := Default()
	want.BackupSchedule, want.BackupTo, want.BackupKeep, want.BackupKeepFor = "0 2 * * *", "s3://b", 7, 720*time.Hour
	want.EnsureDefaults()
	file := writeFile(t, "backup-schedule: 0 2 * * *\nbackup-to: s3://b\nbackup-keep: 7\nbackup-keep-for: 30d\n")
	for _, in := range []Input{
		{Args: []string{"--backup-schedule", "0 2 * * *", "--backup-to=s3://b", "--backup-keep=7", "--backup-keep-for=720h"}},
		{Environ: []string{"KEELSON_BACKUP_SCHEDULE=0 2 * * *", "KEELSON_BACKUP_TO=s3://b", "KEELSON_BACKUP_KEEP=7", "KEELSON_BACKUP_KEEP_FOR=720h"}},
		{Args: []string{"--config-file", file}},
		{Args: []string{"--config-file", writeFile(t, "backup-schedule: 0 2 * * *\nbackup-to: s3://b\nbackup-keep: 7\nbackup-keep-for: 720h\n")}},
	} {
		o, warnings := load(t, in)
		if !reflect.DeepEqual(o, want) || len(warnedFlags(warnings)) > 0 {
			t.Errorf("%+v: got warnings %v and options %+v, want no warnings and the given backup options", in, warnings, o)
		}
	}
	for args, says := range map[string]string{
		"--backup-to=d":            "--backup-to is given without --backup-schedule, --backup-continuous or --restore-if-empty",
		"--backup-keep=3":          "--backup-keep is given without --backup-schedule: it counts scheduled snapshots. --backup-keep-for limits a continuous backup",
		"--backup-keep-for=3h":     "--backup-keep-for is given without --backup-schedule or --backup-continuous",
		"--backup-schedule=@daily": "--backup-schedule needs a destination for the backups: --backup-to DIR, or --backup-to s3://BUCKET/PREFIX",
		"--backup-schedule=@daily --backup-to=d --backup-keep=-1":      "--backup-keep must not be negative",
		"--backup-schedule=@daily --backup-to=d --backup-keep-for=-1h": "--backup-keep-for must not be negative",
	} {
		if _, _, err := Load(Input{Args: strings.Fields(args)}); err == nil || err.Error() != says {
			t.Errorf("%s: got %v, want %s", args, err, says)
		}
	}
}

// TestDeprecatedFlags checks for etcd's deprecation notices, because scripts search for them.
func TestDeprecatedFlags(t *testing.T) {
	for args, says := range map[string]string{
		"--max-snapshots=3":     "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
		"--v2-deprecation=gone": "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
	} {
		_, warnings := load(t, Input{Args: []string{args}})
		if !slices.ContainsFunc(warnings, func(w Warning) bool { return strings.Contains(w.Text, says) }) {
			t.Errorf("%s: got warnings %v, want etcd's deprecation notice", args, warnings)
		}
	}
}

// TestForceWithoutEffect checks that nobody believes in a raised revision that was not raised.
func TestForceWithoutEffect(t *testing.T) {
	const force, bump = "force-new-cluster", "force-new-cluster-bump-revision"
	for args, want := range map[string][]string{
		"--force-new-cluster --force-new-cluster-bump-revision=9":                           nil,
		"--force-new-cluster-bump-revision=9":                                               {bump},
		"--force-new-cluster --datastore=postgres://db":                                     {force},
		"--force-new-cluster --force-new-cluster-bump-revision=9 --datastore=postgres://db": {force, bump},
	} {
		_, warnings, err := Load(Input{Args: strings.Fields("--name=m1 " + args)})
		var got []string
		for _, w := range warnings {
			got = append(got, w.Flag)
		}
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: got warnings %v and error %v, want warnings of %v", args, warnings, err, want)
		}
	}
}
