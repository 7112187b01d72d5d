package archive

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/keelson-io/keelson/backup"
)

const (
	// markFolder lies outside of root, because a mark is no part of the backup. It is the only object that is overwritten.
	markFolder = "running/v1/"
	// maxMark is far more than the members of any cluster take.
	maxMark = 1 << 20

	// A backup must stand still for the interval of its server, and then for as long again, within these bounds.
	minSlack, maxSlack = time.Second, 30 * time.Second
	// MaxQuiet limits the sum.
	MaxQuiet = 150 * time.Second
)

// QuietTime returns how long the backup of a server with this interval must stand still before that server counts as gone.
func QuietTime(interval time.Duration) time.Duration {
	if interval <= 0 {
		return maxSlack
	}
	return min(interval+min(interval+minSlack, maxSlack), MaxQuiet)
}

// A Mark shows that a store runs although it uploads nothing, and says where.
type Mark struct {
	// Tag is random, so each mark differs from the one before. No clock is compared.
	Tag uint64 `json:"tag,string"`
	// Quiet is the time within which a store that runs uploads an object or another mark.
	Quiet   time.Duration  `json:"quiet_ns"`
	Cluster uint64         `json:"cluster,string"`
	Members []MarkedMember `json:"members"`
	// Issuer names the CA of the servers' certificates. It is "" without TLS, or if it is unknown.
	Issuer string `json:"issuer,omitempty"`
}

// MarkedMember is a server of the store.
type MarkedMember struct {
	Name       string   `json:"name"`
	PeerURLs   []string `json:"peer_urls,omitempty"`
	ClientURLs []string `json:"client_urls,omitempty"`
}

// WholeHost stands for a store in the mark of a host. That mark is in the host's destination, above the folders of its stores.
const WholeHost StoreID = 0

func markName(id StoreID) string {
	if id == WholeHost {
		return markFolder + "host.json"
	}
	return markFolder + id.String() + ".json"
}

// ReadHostMark is StoreBackup.ReadMark for the destination of a host.
func ReadHostMark(ctx context.Context, place backup.Target) (Mark, error) {
	return (&StoreBackup{ID: WholeHost, place: place}).ReadMark(ctx)
}

// PutMark replaces the mark of a store.
func PutMark(ctx context.Context, place backup.Target, id StoreID, m Mark) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	return place.PutObject(ctx, markName(id), text)
}

// MarkFile returns the path or URL of the store's mark.
func (s *StoreBackup) MarkFile() string { return s.place.String() + markName(s.ID) }

// ReadMark returns the store's mark, or the zero Mark if it has none.
func (s *StoreBackup) ReadMark(ctx context.Context) (m Mark, _ error) {
	text, err := s.place.ReadObject(ctx, markName(s.ID), 0, maxMark)
	if errors.Is(err, fs.ErrNotExist) {
		return m, nil
	}
	if err != nil {
		return m, err
	}
	if err := json.Unmarshal(text, &m); err != nil {
		return Mark{}, fmt.Errorf("%s is damaged (%w). If no server of that store runs, remove the file", s.MarkFile(), err)
	}
	return m, nil
}
