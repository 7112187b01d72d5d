package display

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keelson-io/keelson/internal/base/human"
)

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
		string(object):                        "apiVersion: v1\nkind: Secret\nmetadata:\n  name: \"n\"\n  namespace: ns\n# The rest is not shown: 9 bytes of protobuf, which keelson-kube decodes if it is in keelson's directory or in PATH.\n",
	} {
		d := new(Decoder) // a decoder without keelson-kube
		if got := d.Show(t.Context(), []byte(value)); got != want {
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
	d := &Decoder{path: path, Timeout: time.Minute}
	defer d.Close()
	for range maxCrashes {
		if got := d.Show(t.Context(), []byte("k8s\x00\x00")); got != "# 5 bytes: 6b38730000\n" {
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
	d := &Decoder{path: path, Timeout: time.Minute}
	defer d.Close()
	for range 2 * maxCrashes {
		if got := d.Show(t.Context(), []byte("k8s\x00.")); got != "a\n" {
			t.Fatalf("got %q, want the helper's answer", got)
		}
		for range maxCrashes - 1 {
			if got := d.Show(t.Context(), []byte("k8s\x00x")); got != "# 5 bytes: 6b38730078\n" {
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
	d := &Decoder{path: path, Timeout: 20 * time.Millisecond}
	if got := d.Show(t.Context(), []byte("k8s\x00\x00")); got != "# 5 bytes: 6b38730000\n" || d.cmd != nil {
		t.Errorf("got %q, want the value in hex and a stopped helper", got)
	}
	if err := d.start(t.Context()); err != nil {
		t.Fatal(err)
	}
	d.Close()
	if d.cmd != nil {
		t.Error("the helper still runs after close")
	}
}

// FuzzShow checks that no stored value or key can send control characters to the terminal.
func FuzzShow(f *testing.F) {
	message := func(number protowire.Number, content string) string {
		return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), content))
	}
	f.Add([]byte("k8s\x00" + message(1, message(1, "v1")+message(2, "Pod")) + message(2, message(1, message(1, "web")+message(3, "default")+"\x38\x05"))))
	f.Add([]byte(`{"kind":"Widget","spec":{"text":"a\u001b[2J\u202e","n":[1,2.5,null]}}`))
	f.Add([]byte("k8s:enc:aescbc:v1:key:\x00\xff"))
	f.Add([]byte("plain\ttext\n"))
	f.Fuzz(func(t *testing.T, value []byte) {
		if text := new(Decoder).Show(t.Context(), value); !human.IsPrintable(text) || len(value) > 0 && !strings.HasSuffix(text, "\n") {
			t.Errorf("%q is shown as %q", value, text)
		}
		if name := human.PrintableName(string(value)); !human.IsPrintable(name) || strings.Contains(name, "\n") {
			t.Errorf("the key %q is shown as %q", value, name)
		}
		var line strings.Builder
		var back string
		if err := WriteJSON(&line, string(value)); err != nil || !human.IsPrintable(line.String()) ||
			json.Unmarshal([]byte(line.String()), &back) != nil || back != string([]rune(string(value))) {
			t.Errorf("%q is written as %q, with error %v", value, line.String(), err)
		}
	})
}
