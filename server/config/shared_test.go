package config

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	_ "github.com/keelson-io/keelson/internal/destination/s3" // it reads the variables and files of AWS
)

// own lists the options that stay on their machine.
var own = strings.Fields(`
	name data-dir wal-dir pki-dir snapshot-dir no-direct-io answer-budget-bytes socket-options
	listen-client-urls listen-client-http-urls listen-peer-urls listen-metrics-urls advertise-client-urls initial-advertise-peer-urls
	client-transport-security peer-transport-security self-signed-cert-validity
	distributed-tracing-instance-id log-outputs enable-log-rotation log-rotation-config-json

	initial-cluster initial-cluster-state initial-cluster-token peers initial-size discovery-srv discovery-srv-name discovery-config
	force-new-cluster force-new-cluster-bump-revision

	datastore datastore-name datastore-password-file datastore-connections sync sync-interval sync-relaxed-prefixes
	admin-socket admin-ca-file idle-time

	raft-read-timeout raft-write-timeout compaction-batch-limit compaction-sleep-interval unsafe-no-fsync logger`)

func TestEveryOptionIsClassified(t *testing.T) {
	known := slices.Concat(shared, own, []string{BucketCredentials, BucketCA, BackupIdentity, RootPassword, StandbyCA, StandbyCert, StandbyKey})
	fields := sharedFieldsOf(new(Options))
	for key := range fields {
		if !slices.Contains(known, key) {
			t.Errorf("%s is new. If all members should have the same value, add it to shared or SharedFileKeys, and otherwise to own", key)
		}
	}
	for i, key := range known {
		if _, ok := fields[key]; !ok || slices.Index(known, key) != i {
			t.Errorf("%s is no option, or is listed twice", key)
		}
	}
	for _, key := range shared {
		if strings.HasSuffix(key, "-file") || strings.HasSuffix(key, "-dir") {
			t.Errorf("%s is a path of the member's machine", key)
		}
	}
}

func loadShared(t *testing.T, args ...string) Options {
	t.Helper()
	o, _, err := Load(Input{Args: args})
	if err != nil {
		t.Fatal(err)
	}
	return o
}

func write(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func send(t *testing.T, o Options, environ map[string]string) Shared {
	t.Helper()
	data, err := EncodeShared(o, func(name string) string { return environ[name] })
	if err != nil {
		t.Fatal(err)
	}
	s, err := DecodeShared(data)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestDefaultsAndOwnOptionsStayBehind(t *testing.T) {
	if s := send(t, loadShared(t, "--name=a", "--data-dir=/a", "--log-outputs=/a.log"), nil); len(s.Values)+len(s.Files) != 0 {
		t.Errorf("got %v, want nothing", s)
	}
}

func TestValuesArrive(t *testing.T) {
	member := loadShared(t, "--backup-to=s3://bucket/prod", "--backup-continuous=5s", "--backup-keep-for=30d", "--restore-if-empty", "--pre-vote=false",
		"--quota-backend-bytes=9007199254740993", "--cors=https://a.example:1,https://b.example:1", "--feature-gates=CompactHashCheck=true",
		"--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "--patrol-interval=0", "--auto-compaction-retention=12")
	file := map[string]any{}
	for _, v := range send(t, member, map[string]string{"AWS_ENDPOINT_URL": "https://s3.example"}).Values {
		file[v.Key] = v.Value
	}
	text, _ := json.Marshal(file)
	newcomer := loadShared(t, "--config-file", write(t, string(text)))
	member.BackupS3.Endpoint = "https://s3.example"
	got := sharedFieldsOf(&newcomer)
	for key, want := range sharedFieldsOf(&member) {
		if !reflect.DeepEqual(got[key], want) {
			t.Errorf("%s: got %v, want %v", key, got[key], want)
		}
	}
}

// testdata/sent.json is what a member of 0.6 has sent to a machine that joined. 0.5 sends the same.
func TestSettingsOfAReleaseArrive(t *testing.T) {
	data, err := os.ReadFile("testdata/sent.json")
	if err != nil {
		t.Fatal(err)
	}
	s, err := DecodeShared(data)
	if err != nil {
		t.Fatal(err)
	}
	const want = "[{witness s3://backups/witness} {backup-to s3://backups/prod} {backup-continuous 5s} {backup-keep-for 30d} " +
		"{backup-recipient [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p]} {backup-s3-endpoint http://127.0.0.1:9000} " +
		"{backup-s3-region us-east-1} {backup-s3-addressing path} {watch-progress-notify-interval 5s}]"
	if got := fmt.Sprint(s.Values); got != want || !strings.Contains(string(s.Files[BucketCredentials]), "aws_access_key_id = id") {
		t.Errorf("got the values %s and the files %q", got, s.Files)
	}
}

func TestFilesArrive(t *testing.T) {
	o := loadShared(t)
	o.BackupS3.CredentialsFile, o.BackupS3.CAFile = write(t, BucketCredentials), write(t, BucketCA)
	o.BackupIdentityFile, o.InitialRootPasswordFile = write(t, BackupIdentity), write(t, RootPassword)
	o.StandbyCAFile, o.StandbyCertFile, o.StandbyKeyFile = write(t, StandbyCA), write(t, StandbyCert), write(t, StandbyKey)
	o.AuthToken = "jwt,pub-key=" + write(t, JWTPublicKey) + ",sign-method=RS256,priv-key=" + write(t, JWTPrivateKey)
	s := send(t, o, nil)
	for _, key := range SharedFileKeys {
		if string(s.Files[key]) != key {
			t.Errorf("%s: got %q", key, s.Files[key])
		}
	}
	if got := fmt.Sprint(s.Values); got != "[{auth-token jwt,sign-method=RS256}]" {
		t.Errorf("got the values %s", got)
	}
	const process = "[default]\ncredential_process = /opt/keys\n"
	inUTF16 := "\xff\xfe" + strings.Join(strings.Split(process, ""), "\x00") + "\x00"
	for _, credentials := range []string{process, inUTF16} {
		o.BackupS3.CredentialsFile = write(t, credentials)
		if got, ok := send(t, o, nil).Files[BucketCredentials]; ok {
			t.Errorf("credentials that need the member's machine have travelled: %q", got)
		}
	}
	o.BackupIdentityFile += ".missing"
	if _, err := EncodeShared(o, os.Getenv); err == nil || !strings.Contains(err.Error(), BackupIdentity) {
		t.Errorf("a missing file: got %v", err)
	}
}

var refused = map[string]string{
	``:                        "cannot be read",
	`{}`:                      "cannot be read",
	`{"version":2,"files":1}`: "too new",
	`{"version":1,"values":{"data-dir":"/"}}`:                                         `"data-dir"`,
	`{"version":1,"values":{"backup-identity-file":"/a"}}`:                            `"backup-identity-file"`,
	`{"version":1,"values":{"auth-token":"jwt,priv-key=/a"}}`:                         "value for auth-token",
	`{"version":1,"values":{"witness":"../a"}}`:                                       "value for witness",
	`{"version":1,"values":{"max-txn-ops":"1\nname: b"}}`:                             "value for max-txn-ops",
	`{"version":1,"files":{"../a":""}}`:                                               `"../a"`,
	`{"version":1,"files":{"backup-s3-credentials-file":"Q3JlZGVudGlhbF9Qcm9jZXNz"}}`: "run a program",
}

func TestRefusals(t *testing.T) {
	for text, want := range refused {
		if _, err := DecodeShared([]byte(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for text := range refused {
		f.Add([]byte(text))
	}
	f.Add([]byte(`{"version":1,"values":{"backup-to":"/a","backup-recipient":["b"]},"files":{"pub-key":"YQ=="}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		s, _ := DecodeShared(data)
		for _, v := range s.Values {
			if slices.Contains(own, v.Key) || !isAllowed(v.Key, v.Value) {
				t.Errorf("got %v", v)
			}
		}
	})
}

// init and a member pass on what the caller's profile names. The service and a newcomer have another home directory.
func TestProfileIsPinned(t *testing.T) {
	o, profile := loadShared(t, "--backup-to=s3://bucket/prod", "--backup-continuous=5s"), write(t, "[default]\nendpoint_url = https://s3.test\nca_bundle = /ca\n")
	paths, err := makePortable(&o, func(name string) string { return map[string]string{"AWS_CONFIG_FILE": profile}[name] })
	if err != nil || o.BackupS3.Endpoint != "https://s3.test" || paths[BucketCA] != "/ca" {
		t.Errorf("got the endpoint %q, the files %v and %v", o.BackupS3.Endpoint, paths, err)
	}
}
