package kube

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"
)

// FuzzEncoders has the libraries encode an object with any other content. Latest must find the manager in JSON and in CBOR.
func FuzzEncoders(f *testing.F) {
	f.Add(`{"metadata":{"managedFields":[{"manager":"decoy"}]},"n":[1.5,-300,null,true,"\"}\\"]}`, "kubelet", uint32(1_700_000_000))
	f.Add(`"manager"`, "a\"\n\u00e9", uint32(1))
	// Kubernetes writes strings as byte strings.
	mode, err := cbor.EncOptions{Sort: cbor.SortBytewiseLexical, String: cbor.StringToByteString}.EncMode()
	if err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, text, manager string, unix uint32) {
		var other any
		if json.Unmarshal([]byte(text), &other) != nil || manager == "" || len(text)+len(manager) > maxScan/100 {
			return
		}
		at := func(unix int64) string { return time.Unix(unix, 0).UTC().Format(time.RFC3339) }
		object := map[string]any{"data": other, "spec": other, "metadata": map[string]any{"labels": other, "managedFields": []any{
			map[string]any{"fieldsV1": other, "manager": manager, "time": at(int64(unix))},
			map[string]any{"manager": "earlier", "time": at(int64(unix) - 1)},
		}}}
		inJSON, _ := json.Marshal(object)
		quoted, _ := json.Marshal(manager)
		inCBOR, _ := mode.Marshal(object)
		for value, want := range map[string]string{string(inJSON): string(quoted[1 : len(quoted)-1]), cborMagic + string(inCBOR): manager} {
			if e, ok := LatestManager([]byte(value)); !ok || string(e.Manager) != want || e.Unix != int64(unix) || e.Tied {
				t.Errorf("got %q at %d in %q, want %q at %d", e.Manager, e.Unix, value, want, unix)
			}
		}
	})
}
