package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keelson-io/keelson/server/history/historypb"
)

// TestLineDiff checks that applying the diff to the old text yields the new text. It repeats the check with patch(1), if installed.
func TestLineDiff(t *testing.T) {
	patch, err := exec.LookPath("patch")
	hasPatch := err == nil
	r := rand.New(rand.NewPCG(1, 2))
	for range 60 {
		text := func(lines []string) string { return strings.Join(append(lines, ""), "\n") }
		var a, b []string
		for i := range r.IntN(60) {
			line := fmt.Sprint("line ", i%7)
			if r.IntN(8) > 0 {
				a = append(a, line)
			}
			if r.IntN(8) > 0 {
				b = append(b, line)
			}
		}
		before, after := text(a), text(b)
		difference := lineDiff(before, after)
		if (difference == "") != (before == after) {
			t.Errorf("%q and %q differ by %q", before, after, difference)
		}
		if got := applyDiff(t, before, difference); got != after {
			t.Errorf("%q with\n%s\nis %q, want %q", before, difference, got, after)
		}
		if !hasPatch || difference == "" || before == "\n" || after == "\n" {
			continue
		}
		file := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(file, []byte(before), 0o600); err != nil {
			t.Fatal(err)
		}
		cmd := exec.Command(patch, "--silent", file)
		cmd.Stdin = strings.NewReader("--- a\n+++ b\n" + difference)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("patch: %v\n%s\n%s", err, out, difference)
		}
		if got, err := os.ReadFile(file); err != nil || string(got) != after {
			t.Errorf("patch makes %q, want %q: %v", got, after, err)
		}
	}
	if got := lineDiff("", "a\n"); got != "@@ -0,0 +1,1 @@\n+a\n" {
		t.Errorf("diff of a new text: got %q", got)
	}
}

func lines(text string) []string {
	if text == "" {
		return nil
	}
	return strings.Split(strings.TrimSuffix(text, "\n"), "\n")
}

// applyDiff applies a unified diff to a text and returns the result.
func applyDiff(t *testing.T, before, difference string) string {
	t.Helper()
	var out []string
	rest, at := lines(before), 1
	for _, l := range lines(difference) {
		var from, n int
		if strings.HasPrefix(l, "@@ ") {
			if k, _ := fmt.Sscanf(l, "@@ -%d,%d ", &from, &n); k < 2 {
				n = 1
			}
			if n == 0 {
				from++
			}
			for ; at < from; at++ {
				out, rest = append(out, rest[0]), rest[1:]
			}
			continue
		}
		if l[0] != '+' {
			if len(rest) == 0 || rest[0] != l[1:] {
				t.Errorf("diff line %q does not match the remaining text %q", l, rest)
				return ""
			}
			rest, at = rest[1:], at+1
		}
		if l[0] != '-' {
			out = append(out, l[1:])
		}
	}
	return strings.Join(append(append(out, rest...), ""), "\n")
}

func TestMoment(t *testing.T) {
	now := time.Date(2026, 11, 26, 18, 0, 0, 0, time.UTC)
	for text, want := range map[string]*historypb.Moment{
		"57":                        {At: &historypb.Moment_Revision{Revision: 57}},
		"2h":                        at(now.Add(-2 * time.Hour)),
		"2026-11-26T17:00:00Z":      at(now.Add(-time.Hour)),
		"2026-11-26T17:00:00.5Z":    at(now.Add(-time.Hour + 500*time.Millisecond)),
		"2026-11-26T19:00:00+02:00": at(now.Add(-time.Hour)),
		"2026-11-26 17:00":          at(time.Date(2026, 11, 26, 17, 0, 0, 0, time.UTC)),
		"2026-11-26":                at(time.Date(2026, 11, 26, 0, 0, 0, 0, time.UTC)),
	} {
		if got, err := parseMoment(text, now); err != nil || got.String() != want.String() {
			t.Errorf("%s: %v, want %v: %v", text, got, want, err)
		}
	}
	for _, text := range []string{"", "0", "-5", "-2h", "yesterday", "2026-13-01"} {
		if got, err := parseMoment(text, now); err == nil {
			t.Errorf("%q: got %v, want an error", text, got)
		}
	}
}

// TestShow checks that binary values are safe to print. A protobuf object's name must be shown even if keelson-kube is missing.
func TestShow(t *testing.T) {
	bytes := func(number protowire.Number, value []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
	}
	meta := append(bytes(1, []byte("v1")), bytes(2, []byte("Secret"))...)
	names := append(bytes(1, []byte("n")), bytes(3, []byte("ns"))...)
	object := append([]byte("k8s\x00"), bytes(1, meta)...)
	object = append(object, bytes(2, bytes(1, names))...)
	for value, want := range map[string]string{
		"":                                    "",
		"text":                                "text\n",
		"a\nb\n":                              "a\nb\n",
		"\x1b[2J":                             "# 4 bytes: 1b5b324a\n",
		"\x00":                                "# 1 byte: 00\n",
		strings.Repeat("\xff", 65):            "# 65 bytes: " + strings.Repeat("ff", 64) + "…\n",
		"k8s:enc:aescbc:v1:key1:\x00\x01\x02": "# 26 bytes, encrypted by kube-apiserver (aescbc:v1:key1)\n",
		"k8s:enc:kms:v2:name:\x00":            "# 21 bytes, encrypted by kube-apiserver (kms:v2:name)\n",
		`{"b":1,"a":{"c":[1,2]}}`:             "a:\n  c:\n  - 1\n  - 2\nb: 1\n",
		"\xd9\xd9\xf7\xa1\x41a\x01":           "a: 1\n",
		"\x00k8s\x00CRC.{\"a\":1}":            "a: 1\n",
		"{no json":                            "{no json\n",
		"k8s\x00\xff\xff":                     "# 6 bytes: 6b387300ffff\n",
		string(object):                        "apiVersion: v1\nkind: Secret\nmetadata:\n  name: \"n\"\n  namespace: ns\n# The rest is not shown: 9 bytes of protobuf, which keelson-kube decodes if it is beside keelson or in PATH.\n",
	} {
		d := new(decoder) // a decoder without keelson-kube
		if got := d.show(t.Context(), []byte(value)); got != want {
			t.Errorf("%q is shown as %q, want %q", value, got, want)
		}
	}
}

// TestDecoderFails checks that the helper program (keelson-kube) is disabled if it always fails. Values are still shown.
func TestDecoderFails(t *testing.T) {
	path := filepath.Join(t.TempDir(), decoderName)
	if err := os.WriteFile(path, []byte("#!/bin/sh\nexit 3\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	d := &decoder{path: path, timeout: time.Minute}
	defer d.close()
	for range maxCrashes {
		if got := d.show(t.Context(), []byte("k8s\x00\x00")); got != "# 5 bytes: 6b38730000\n" {
			t.Errorf("got %q, want the value in hex", got)
		}
	}
	if d.path != "" {
		t.Error("the helper is still enabled")
	}
}

// TestDecoderDies checks that the helper program (keelson-kube) is restarted after it crashes on one value.
func TestDecoderDies(t *testing.T) {
	path := filepath.Join(t.TempDir(), decoderName)
	// The script answers "a" to each 5-byte value that ends in a dot, and exits on other values.
	script := "#!/bin/sh\nwhile read=$(head -c 9 | tail -c 1) && [ \"$read\" = . ]; do printf '\\0\\0\\0\\0\\2a\\n'; done\nexit 3\n"
	if err := os.WriteFile(path, []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	d := &decoder{path: path, timeout: time.Minute}
	defer d.close()
	for range 2 * maxCrashes {
		if got := d.show(t.Context(), []byte("k8s\x00.")); got != "a\n" {
			t.Fatalf("got %q, want the helper's answer", got)
		}
		for range maxCrashes - 1 {
			if got := d.show(t.Context(), []byte("k8s\x00x")); got != "# 5 bytes: 6b38730078\n" {
				t.Fatalf("after a crash: got %q, want the value in hex", got)
			}
		}
	}
}

// TestDecoderHangs checks that the helper program (keelson-kube) is killed if it hangs.
func TestDecoderHangs(t *testing.T) {
	path := filepath.Join(t.TempDir(), decoderName)
	if err := os.WriteFile(path, []byte("#!/bin/sh\nexec sleep 100000\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	d := &decoder{path: path, timeout: 20 * time.Millisecond}
	if got := d.show(t.Context(), []byte("k8s\x00\x00")); got != "# 5 bytes: 6b38730000\n" || d.cmd != nil {
		t.Errorf("got %q, want the value in hex and a stopped helper", got)
	}
	if err := d.start(t.Context()); err != nil {
		t.Fatal(err)
	}
	d.close()
	if d.cmd != nil {
		t.Error("the helper still runs after close")
	}
}

// TestControlsEscaped checks that the output has no control characters or text direction marks. JSON must keep its meaning.
func TestControlsEscaped(t *testing.T) {
	bad := "a\u202eb\u007f\u009b\u2066\u200f\u2028c"
	if printableText(bad) || strings.ContainsFunc(printable(bad), isControl) {
		t.Errorf("%q is printed as it is", bad)
	}
	d := new(decoder)
	object := `{"s":"` + bad + `"}`
	// The first value is a JSON object, but it is shown in hex, because YAML forbids the character U+007F.
	for _, value := range []string{object, bad, "{\"s\":\"a\u202eb\"}"} {
		if got := d.show(t.Context(), []byte(value)); got == "" || strings.ContainsFunc(got, isControl) {
			t.Errorf("%q is shown as %q", value, got)
		}
	}
	c := &historyCommand{values: d}
	var out bytes.Buffer
	if err := writeJSON(&out, c.asJSON(t.Context(), &historypb.Change{Key: []byte(bad), Value: []byte(object)})); err != nil {
		t.Fatal(err)
	}
	var back struct {
		Key    string
		Bytes  []byte `json:"key_base64"`
		Object struct{ S string }
	}
	if err := json.Unmarshal(out.Bytes(), &back); err != nil || strings.ContainsFunc(out.String(), isControl) || back.Key != bad || string(back.Bytes) != bad || back.Object.S != bad {
		t.Errorf("output %q decodes to %+v (error %v), want the original text with its control characters escaped", out.String(), back, err)
	}
}

// TestJSONObject checks that the JSON output preserves large numbers and duplicate fields.
// The output must also distinguish an empty value from a value that was removed from the log.
func TestJSONObject(t *testing.T) {
	c := &historyCommand{values: new(decoder)}
	for value, want := range map[string]string{
		`{"n": 12345678901234567890123, "f": 1.0, "a": 1, "a": 2}`: `"object":{"n":12345678901234567890123,"f":1.0,"a":1,"a":2}`,
		"{\"s\":\"\xff\"}": `"value_base64":"eyJzIjoi/yJ9"`,
		"text":             `"value_base64":"dGV4dA=="`,
	} {
		var out bytes.Buffer
		if err := writeJSON(&out, c.asJSON(t.Context(), &historypb.Change{Key: []byte("k"), Value: []byte(value), Version: 1})); err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("%q is %s, want %s: %v", value, out.String(), want, err)
		}
	}
	for _, gone := range []bool{false, true} {
		var out bytes.Buffer
		if err := writeJSON(&out, c.asJSON(t.Context(), &historypb.Change{Key: []byte("k"), Version: 1, ValueGone: gone})); err != nil || strings.Contains(out.String(), `"value_gone":true`) != gone {
			t.Errorf("want value_gone %v; got output %s, error %v", gone, out.String(), err)
		}
	}
}

func TestHistoryAndRewindUsage(t *testing.T) {
	for _, args := range []string{
		"history", "history a b", "history a -w xml", "history a --limit=-1", "history a --diff -w json", "history a --since never", "history a --exclude=",
		"rewind", "rewind --prefix a", "rewind --to 5", "rewind --prefix a --to 5 b", "rewind --prefix= --to 5 --exact", "rewind --prefix a --to 5 --force",
		"rewind --prefix a --to 5m --apply", "rewind --apply --prefix a --to 2h", "rewind --prefix a --to 5 --max-txn-ops 0", "rewind --namespace a --prefix b --exact --to 5",
	} {
		if got := run(t, nil, strings.Fields(args)...); got.code != 2 || !strings.Contains(got.stderr, "--help") {
			t.Errorf("%s: got %+v, want a usage error", args, got)
		}
	}
	for _, args := range []string{"history --help", "rewind -h"} {
		if got := run(t, nil, strings.Fields(args)...); got.code != 0 || !strings.Contains(got.stdout, "--exclude") {
			t.Errorf("%s: got %+v, want the help text", args, got)
		}
	}
	if got := run(t, []string{"ETCDCTL_ENDPOINTS=unix:" + filepath.Join(t.TempDir(), "nobody")}, "history", "a"); got.code != 1 {
		t.Errorf("got %+v, want exit code 1", got)
	}
}

// TestHistoryOfUser checks that a user with partial read access gets a warning. A user without access is refused.
func TestHistoryOfUser(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	conn, _, err := client(t, environ).connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	auth := pb.NewAuthClient(conn)
	const leftOut = "Keys that the user may not read are left out."
	checkWarning := func(user, keys string, want bool) {
		t.Helper()
		got := run(t, environ, "history", keys, "--user", user+":pw")
		if got.code != 0 || strings.Contains(got.stderr, leftOut) != want {
			t.Errorf("user %s: got %+v, want exit code 0, and a warning only for partial access", user, got)
		}
	}
	_, err = auth.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "root"})
	for _, user := range []string{"root", "ann", "bob"} {
		_, failed := auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: user, Password: "pw"})
		err = errors.Join(err, failed)
	}
	_, failed := auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	_, added := auth.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "a"})
	_, granted := auth.RoleGrantPermission(t.Context(), &pb.AuthRoleGrantPermissionRequest{Name: "a", Perm: &authpb.Permission{Key: []byte("/a/"), RangeEnd: []byte("/a0")}})
	_, joined := auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "ann", Role: "a"})
	failed = errors.Join(failed, added, granted, joined)
	checkWarning("ann", "/", false)
	_, enabled := auth.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
	if err := errors.Join(err, failed, enabled); err != nil {
		t.Fatal(err)
	}
	checkWarning("ann", "/", true)
	checkWarning("ann", "/a/", false)
	checkWarning("root", "/", false)
	if got := run(t, environ, "history", "/", "--user", "bob:pw"); got.code != 1 || !strings.Contains(got.stderr, "permission denied") {
		t.Errorf("a user without rights: %+v", got)
	}
}
