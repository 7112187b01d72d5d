package catalog

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

func seedEntry(f *testing.F) []byte {
	at := time.Unix(1_700_000_000, 5).UTC()
	data, err := encode("a", &Entry{
		Name: "a", ID: "a_1", Location: "a_2", State: Suspended, ClientNames: []string{"client"}, Quota: 1 << 20, Created: at, DeletedAt: at,
		Retired: []Retired{{Location: "a_3", Since: at, Filling: true}}, Replacing: Replacing{"a_3", Active},
	})
	if err != nil {
		f.Fatal(err)
	}
	return data
}

// FuzzStored decodes any bytes. The result must be the seed's entry or a damaged one, and the former while one record is whole.
func FuzzStored(f *testing.F) {
	original := seedEntry(f)
	record := original[:len(original)/2]
	f.Add(original)
	f.Add(original[:len(original)-20])
	f.Add(original[20:])
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := decode("a", data)
		if err != nil {
			t.Fatal(err)
		}
		if s.State == Damaged {
			if bytes.HasPrefix(data, record) || bytes.HasSuffix(data, record) && (len(data) == len(original) || bytes.HasSuffix(data, original[len(record)-2:])) {
				t.Error("the entry is damaged, although one record is whole")
			}
			return
		}
		if again, err := encode("a", s); err != nil || !bytes.Equal(again, original) || s.OneCopyDamaged && bytes.Equal(data, original) {
			t.Errorf("got %+v and error %v", s, err)
		}
	})
}

// FuzzEntry gives any text the right checksum. An entry that is read must be checked without a panic, and be saved unchanged.
func FuzzEntry(f *testing.F) {
	f.Add(strings.Split(string(seedEntry(f)), "\n")[1])
	root := testcert.Root("root")
	server := root.Server("a.example")
	f.Add(fmt.Sprintf(`{"name":"a","state":"active","client-ca":%q,"server-names":["a.example"],"server-cert":%q,"server-key":%q}`,
		root.PEM(), server.PEM(), server.KeyPEM()))
	trust := Trust{Host: testcert.List(testcert.Root("host")), Admin: testcert.List(testcert.Root("admin"))}
	others := &Listing{Stores: map[string]*Entry{"b": {Name: "b", State: Active, ClientNames: []string{"b"}}}}
	f.Fuzz(func(t *testing.T, text string) {
		body := []byte(text + "\n")
		s, err := decode("a", fmt.Appendf(nil, recordHeader+"\n%s", format, checksum(format, body), body))
		if err != nil {
			t.Fatal(err)
		}
		_ = Check(s, others, trust)
		saved, err := encode("a", s)
		if err != nil {
			return
		}
		again, err := decode("a", saved)
		if err != nil {
			t.Fatal(err)
		}
		if twice, err := encode("a", again); err != nil || again.OneCopyDamaged || !bytes.Equal(twice, saved) {
			t.Errorf("%s came back as %s, with error %v", saved, twice, err)
		}
	})
}
