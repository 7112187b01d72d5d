package pastcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/resolve"
)

// Snapshot is "keelson snapshot".
var Snapshot = &command.Command{
	Name:    "snapshot",
	Brief:   "work with etcd snapshots",
	Summary: "Save, examine and restore snapshots, as etcdctl and etcdutl do.",
	Examples: [2]string{
		"keelson snapshot save snapshot.db",
		"keelson snapshot status snapshot.db",
	},
	Details: `Snapshots have etcd's format: etcdctl and etcdutl read and write the same files.`,
}

// SnapshotStatus is "keelson snapshot status".
var SnapshotStatus = &command.Command{
	Name:    "snapshot status",
	Summary: "Show the hash, revision, keys, size and storage version of a snapshot or of a member's database.",
	Examples: [2]string{
		"keelson snapshot status snapshot.db",
		"keelson snapshot status s3://backups/snapshot.db -w table",
	},
	Usage: []string{
		"FILE [flags]",
		"s3://BUCKET/KEY [flags]",
	},
	Details: `The command checks the whole file, including its sha256 if it has one. A gzip file is unpacked into TMPDIR. An
encrypted file is decrypted into an unnamed temporary file there.`,
	Needs:     "the FILE",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(statusCommand) },
}

type statusCommand struct{ place resolve.DestinationFlags }

func (c *statusCommand) Define(f *command.Flags) {
	f.Output("the fields of etcdutl", command.FormatTable, "fields")
	c.place.DefineIdentity(f)
	resolve.DefineLocal(f)
	c.place.DefineBucket(f)
}

func (c *statusCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	db, err := source.OpenFile(ctx, c.place.Access(args[0]))
	if err != nil {
		return err
	}
	s, err := db.Status()
	if err = errors.Join(err, db.Close()); err != nil {
		return err
	}
	switch p.Flags.Format {
	case command.FormatJSON:
		return json.NewEncoder(p.Stdout).Encode(s)
	case command.FormatTable:
		return statusTable(p.Stdout, s)
	case "fields":
		return statusFields(p.Stdout, s)
	}
	return p.Result(s, strings.Join(statusColumns(s), ", "))
}

func statusColumns(s etcdfile.Status) []string {
	return []string{fmt.Sprintf("%x", s.Hash), fmt.Sprint(s.Revision), fmt.Sprint(s.TotalKey), display.Bytes(s.TotalSize), s.Version}
}

func statusTable(w io.Writer, s etcdfile.Status) error {
	heads := []string{"HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"}
	columns := statusColumns(s)
	var names, values, lines []string
	for i, head := range heads {
		width := max(len(head), len(columns[i]))
		left := (width - len(head)) / 2
		names = append(names, fmt.Sprintf(" %*s%s%*s ", left, "", head, width-left-len(head), ""))
		values = append(values, fmt.Sprintf(" %*s ", width, columns[i]))
		lines = append(lines, strings.Repeat("─", width+2))
	}
	_, err := fmt.Fprintf(w, "┌%s┐\n│%s│\n├%s┤\n│%s│\n└%s┘\n", strings.Join(lines, "┬"), strings.Join(names, "│"),
		strings.Join(lines, "┼"), strings.Join(values, "│"), strings.Join(lines, "┴"))
	return err
}

func statusFields(w io.Writer, s etcdfile.Status) error {
	_, err := fmt.Fprintf(w, "\"Hash\" : %d\n\"Revision\" : %d\n\"Keys\" : %d\n\"Size\" : %d\n\"Version\" : %s\n", s.Hash, s.Revision, s.TotalKey, s.TotalSize, s.Version)
	return err
}
