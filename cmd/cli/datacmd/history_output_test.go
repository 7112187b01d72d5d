package datacmd

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// TestControlsEscaped checks that the output has no control characters or text direction marks. JSON must keep its meaning.
func TestControlsEscaped(t *testing.T) {
	bad := "a\u202eb\u007f\u009b\u2066\u200f\u2028c"
	if human.IsPrintable(bad) || strings.ContainsFunc(human.PrintableName(bad), human.IsControl) {
		t.Errorf("%q is printed as it is", bad)
	}
	d := new(display.Decoder)
	object := `{"s":"` + bad + `"}`
	// The first value is a JSON object, but it is shown in hex, because YAML forbids the character U+007F.
	for _, value := range []string{object, bad, "{\"s\":\"a\u202eb\"}"} {
		if got := d.Show(t.Context(), []byte(value)); got == "" || strings.ContainsFunc(got, human.IsControl) {
			t.Errorf("%q is shown as %q", value, got)
		}
	}
	c := &historyOutput{values: d}
	var out bytes.Buffer
	if err := display.WriteJSON(&out, c.asJSON(t.Context(), &historypb.Change{Key: []byte(bad), Value: []byte(object)})); err != nil {
		t.Fatal(err)
	}
	var back struct {
		Key    string
		Bytes  []byte `json:"key_base64"`
		Object struct{ S string }
	}
	if err := json.Unmarshal(out.Bytes(), &back); err != nil || strings.ContainsFunc(out.String(), human.IsControl) || back.Key != bad || string(back.Bytes) != bad || back.Object.S != bad {
		t.Errorf("output %q decodes to %+v (error %v), want the original text with its control characters escaped", out.String(), back, err)
	}
}

// TestJSONObject checks that the JSON output preserves large numbers and duplicate fields.
// The output must also distinguish an empty value from a value that was removed from the log.
func TestJSONObject(t *testing.T) {
	c := &historyOutput{values: new(display.Decoder)}
	for value, want := range map[string]string{
		`{"n": 12345678901234567890123, "f": 1.0, "a": 1, "a": 2}`: `"object":{"n":12345678901234567890123,"f":1.0,"a":1,"a":2}`,
		"{\"s\":\"\xff\"}": `"value_base64":"eyJzIjoi/yJ9"`,
		"text":             `"value_base64":"dGV4dA=="`,
	} {
		var out bytes.Buffer
		if err := display.WriteJSON(&out, c.asJSON(t.Context(), &historypb.Change{Key: []byte("k"), Value: []byte(value), Version: 1})); err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("%q is %s, want %s: %v", value, out.String(), want, err)
		}
	}
	for _, gone := range []bool{false, true} {
		var out bytes.Buffer
		if err := display.WriteJSON(&out, c.asJSON(t.Context(), &historypb.Change{Key: []byte("k"), Version: 1, ValueGone: gone})); err != nil || strings.Contains(out.String(), `"value_gone":true`) != gone {
			t.Errorf("want value_gone %v; got output %s, error %v", gone, out.String(), err)
		}
	}
}

func TestChangeLine(t *testing.T) {
	for want, c := range map[string]*historypb.Change{
		"deleted  k  lease 1a expired":                 {EndedLease: 26, LeaseEnd: historypb.LeaseEnd_LEASE_END_EXPIRED},
		"deleted  k  lease 1a revoked  by ann":         {EndedLease: 26, LeaseEnd: historypb.LeaseEnd_LEASE_END_REVOKED, User: "ann"},
		"deleted  k  lease 1a ended in the same write": {EndedLease: 26},
		`created  k  with certificate "api\x1bserver"`: {Version: 1, Certificate: "api\x1bserver"},
	} {
		if got := changeLine(c, "k"); !strings.HasSuffix(got, want) {
			t.Errorf("got %q, want it to end with %q", got, want)
		}
	}
}

func TestDeletionLine(t *testing.T) {
	for want, d := range map[string]history.Deletion{
		`10 keys under "/\x1b/" up to revision 11`:    {Keys: 10, Last: 11, Prefix: "/\x1b/k"},
		"12 keys of namespace shop up to revision 16": {Keys: 12, Last: 16, Prefix: "/registry/", Namespace: "shop"},
		"10 keys": {Keys: 10, Last: 2},
	} {
		if got, _ := (&historyOutput{query: new(history.Query)}).describeDeletion(&historypb.Change{ModRevision: 2}, &d); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
