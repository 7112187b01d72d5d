package restore

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// PendingLineage returns the lineage that a restore has left in a data directory, or the zero value.
// Only a member that was restored separately from the others has one: see restoration.addLineage.
func PendingLineage(dataDir string, logger *slog.Logger) (lineage.Pending, error) {
	path := datadir.Lineage.In(dataDir)
	data, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return lineage.Pending{}, nil
	case err != nil:
		return lineage.Pending{}, fmt.Errorf("read the lineage of the restore: %w", err)
	}
	p := lineage.DecodePending(data)
	if p.Lineage == nil {
		logger.Warn("the lineage of the restore is damaged. If this member is the first leader, older backups are compared by revision", "file", path)
	}
	return p, nil
}
