package catalog

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
)

// A stored entry is the same record twice, so that a changed byte loses nothing. A record has two lines:
//
//	keelson store FORMAT CHECKSUM
//	the entry, in JSON
const recordHeader = "keelson store %d %x"

// format is the version of the stored catalog, in a directory and in Postgres. A new field that an older release must not ignore needs
// a new format.
const format = 1

func errFormat(found int64) error {
	return fmt.Errorf("it has format %d, and this release knows only format %d: use a newer keelson", found, format)
}

// stored is the JSON of an entry. An earlier release knows no holds. So an active store that is held is stored as suspended.
type stored struct {
	Entry
	Active bool `json:"active-unless-held,omitempty"`
}

// encode returns the stored form of an entry.
func encode(name string, s *Entry) ([]byte, error) {
	if s.Name != name || s.State == Damaged {
		return nil, fmt.Errorf("the entry of the %s store %q cannot be saved as %q", s.State, s.Name, name)
	}
	if err := CheckName(name); err != nil {
		return nil, err
	}
	record := stored{Entry: *s, Active: s.State == Active && s.Held()}
	if record.Active {
		record.State = Suspended
	}
	body, err := json.Marshal(record)
	body = append(body, '\n')
	return bytes.Repeat(fmt.Appendf(nil, recordHeader+"\n%s", format, checksum(format, body), body), 2), err
}

// decode reads the stored form of an entry. If neither record is intact, the entry is Damaged. It returns an error only for a later format.
func decode(name string, data []byte) (*Entry, error) {
	// The second record follows the first one's line break, unless that has changed. It is in the middle, unless bytes were added or lost.
	second := data[bytes.LastIndex(data, []byte("}\nkeelson store "))+1:]
	second = bytes.TrimPrefix(second, []byte("\n"))
	for _, record := range [][]byte{data, second, data[len(data)/2:]} {
		header, rest, _ := bytes.Cut(record, []byte("\n"))
		body := rest[:bytes.IndexByte(rest, '\n')+1]
		var found int64
		var sum []byte
		_, _ = fmt.Sscanf(string(header), recordHeader, &found, &sum) // the checks below fail then
		if s := new(stored); bytes.Equal(sum, checksum(found, body)) {
			if found > format {
				return nil, errFormat(found)
			}
			if json.Unmarshal(body, s) == nil && s.Name == name {
				s.OneCopyDamaged = !bytes.Equal(data[:len(data)/2], data[len(data)/2:])
				if s.Active && s.State == Suspended && s.Held() {
					s.State = Active
				}
				return &s.Entry, nil
			}
		}
	}
	return &Entry{Name: name, State: Damaged}, nil
}

// checksum covers the format too, so that a changed digit is not taken for a later format.
func checksum(format int64, body []byte) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d\n%s", format, body))
	return sum[:]
}
