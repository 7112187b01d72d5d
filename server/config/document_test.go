package config

import (
	"bytes"
	"encoding/binary"
	"log/slog"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"
)

// TestFileNamesTheKey checks that the error for a bad value names the key and the expected format.
func TestFileNamesTheKey(t *testing.T) {
	for text, want := range map[string]string{
		"feature-gates: {InitialCorruptCheck: true}":   "feature-gates: expected text with name=value pairs, separated by commas, but found a mapping",
		"initial-cluster: {m1: http://127.0.0.1:2380}": "initial-cluster: expected text with name=URL pairs, separated by commas, but found a mapping",
		"listen-client-urls: [http://127.0.0.1:1]":     "listen-client-urls: expected text with commas between the values, but found a list",
		"listen-client-urls: http://127.0.0.1:1/":      "listen-client-urls: URL must not contain a path: http://127.0.0.1:1/",
		"auto-compaction-retention: 1":                 "auto-compaction-retention: expected text in quotes, but found a number",
		"log-outputs: stderr":                          "log-outputs: expected a list such as [a, b], but found text",
		"log-outputs: [[stderr]]":                      "log-outputs: expected text, but found a list",
		"log-rotation-config-json: {maxsize: 100}":     `log-rotation-config-json: expected text with JSON in single quotes, such as '{"maxsize": 100}', but found a mapping`,
		"name: [m1]":                                          "name: expected text, but found a list",
		"listen-metrics-urls: {a: b}":                         "listen-metrics-urls: expected text with commas between the values, but found a mapping",
		`pre-vote: "true"`:                                    "pre-vote: expected true or false, without quotes, but found text",
		"quota-backend-bytes: 1,5GB":                          `quota-backend-bytes: "1,5GB" must be a number of bytes, or a size such as 512MB or 8GiB`,
		"max-learners: two":                                   "max-learners: expected a whole number, without quotes or a unit, but found text",
		"heartbeat-interval: -1":                              "heartbeat-interval: expected a whole number that is not negative, without quotes or a unit, but found the number -1",
		"corrupt-check-time: [1h]":                            "corrupt-check-time: expected a duration such as 1h30m, or a whole number of nanoseconds, but found a list",
		"peer-transport-security: [auto-tls]":                 "peer-transport-security: expected a mapping of keys to values, but found a list",
		"peer-transport-security: {cert-file: {a: b}}":        "peer-transport-security.cert-file: expected text, but found a mapping",
		"experimental-initial-corrupt-check: x":               "experimental-initial-corrupt-check: expected true or false, without quotes, but found text",
		"peer-transport-security:\n\tauto-tls: true":          `line 2: found character that cannot start any token: '\t'`,
		"# é\r\npeer-transport-security:\r\n\tauto-tls: true": `line 3: found character that cannot start any token: '\t'`,
		"name:\u00a0m1\nwal-dir: a":                           "replace it with a space",
		"name:\u00a0m1":                                       "with a space after each colon",
		"```yaml\nname: m1\n```":                              "line 1: found character that cannot start any token: '`'",
		"name: \xe9t\xe9\n":                                   "invalid trailing UTF-8 octet (value: 116): save the file as plain text in UTF-8",
		"name=m1":                                             "expected a mapping of keys to values, such as \"name: m1\", with a space after each colon",
	} {
		_, _, err := Load(Input{Args: []string{"--config-file", writeFile(t, text)}})
		if err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("%q:\n got %v\nwant %s", text, err, want)
		}
	}
}

// TestErrorNamesEveryKey sets each key to an invalid nested list. The error must name the key.
func TestErrorNamesEveryKey(t *testing.T) {
	for key := range keysOf(reflect.TypeFor[Options]()) {
		_, _, err := Load(Input{Args: []string{"--config-file", writeFile(t, key+": [[{a: [b]}]]")}})
		if err == nil || !strings.Contains(err.Error(), ": "+key+": expected ") {
			t.Errorf("%s: got error %v, want one that names the key", key, err)
		}
	}
}

// TestFileEncodings checks that encoding, line endings and the case of keys do not matter.
func TestFileEncodings(t *testing.T) {
	plain := "name: m1\npeer-transport-security:\n  auto-tls: true\n"
	wide := func(order binary.ByteOrder) string {
		var b bytes.Buffer
		if err := binary.Write(&b, order, utf16.Encode([]rune("\ufeff"+plain))); err != nil {
			t.Fatal(err)
		}
		return b.String()
	}
	want, _ := load(t, Input{Args: []string{"--config-file", writeFile(t, plain)}})
	for name, text := range map[string]string{
		"Windows line ends":  strings.ReplaceAll(plain, "\n", "\r\n"),
		"byte-order mark":    "\ufeff" + plain,
		"UTF-16":             wide(binary.LittleEndian),
		"UTF-16, big endian": wide(binary.BigEndian),
		"upper case":         strings.ReplaceAll(plain, "name", "Name"),
		"nothing for a key":  plain + "cors:\ndata-dir:\nclient-transport-security:\n",
	} {
		if o, warnings := load(t, Input{Args: []string{"--config-file", writeFile(t, text)}}); !reflect.DeepEqual(o, want) || len(warnedFlags(warnings)) > 0 {
			t.Errorf("%s: got options %+v and warnings %v, want the options of the plain file and no warnings", name, o, warnings)
		}
	}
}

func TestEmptyFile(t *testing.T) {
	for _, text := range []string{"", "# nothing\n"} {
		if _, warnings := load(t, Input{Args: []string{"--config-file", writeFile(t, text)}}); !slices.Equal(warnedFlags(warnings), []string{"config-file"}) {
			t.Errorf("file %q: got warnings %v, want one about config-file", text, warnings)
		}
	}
}

func TestDuplicateKeys(t *testing.T) {
	o, warnings := load(t, Input{Args: []string{"--config-file", writeFile(t, "wal-dir: a\nwal-dir: b\nData-dir: c\ndata-dir: d\npeer-transport-security: {auto-tls: false, auto-tls: false}\n")}})
	if o.WALDir != "b" || o.DataDir != "d" || o.PeerTLS.AutoTLS {
		t.Errorf("got options %+v, want WALDir b, DataDir d and no peer AutoTLS", o)
	}
	if got := warnedFlags(warnings); !slices.Equal(got, []string{"wal-dir", "peer-transport-security.auto-tls", "Data-dir"}) {
		t.Errorf("got warnings %v, want one for each duplicate key", warnings)
	}
}

// TestLevels checks etcd's log levels. peers_test.go checks the same list against a real etcd.
func TestLevels(t *testing.T) {
	for word, want := range levels() {
		for _, w := range []string{word, strings.ToUpper(word)} {
			o, _ := load(t, Input{Args: []string{"--log-level=" + w}})
			if got, err := o.Level(); err != nil || got != want {
				t.Errorf("--log-level=%q: wrong level %v, or error %v", w, got, err)
			}
		}
	}
}

func levels() map[string]slog.Level {
	return map[string]slog.Level{
		"": slog.LevelInfo, "debug": slog.LevelDebug, "info": slog.LevelInfo, "warn": slog.LevelWarn, "warning": slog.LevelWarn,
		"error": slog.LevelError, "dpanic": slog.LevelError, "panic": slog.LevelError, "fatal": slog.LevelError,
	}
}
