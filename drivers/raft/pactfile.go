package raft

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// Pact is a member's side of a pact; see PAIR.md. Without an ID it is no pact, but may name the last partner.
type Pact struct {
	ID      string `json:"id"`
	Partner uint64 `json:"partner"`
	// Index is the Raft entry that both members had when the pact was made. A later pact has a higher one.
	Index uint64 `json:"index"`
	// Token is set once the member may have claimed the pact.
	Token string `json:"token,omitempty"`
	// GivenUp says why the member no longer holds the pact, or is empty.
	GivenUp string `json:"given-up,omitempty"`
}

// Held reports whether the member has a pact, and has not given it up.
func (p Pact) Held() bool { return p.ID != "" && p.GivenUp == "" }

// pactFile is the content of the file. It names its member, because it stays in a --wal-dir when the server joins anew.
type pactFile struct {
	Version int    `json:"version"`
	Member  uint64 `json:"member"`
	Pact
}

const pactVersion = 1

func (l *Log) pactPath() string { return datadir.Pact.Beside(l.opts.Dir) }

// HasPact reports whether the member with the Raft log in dir has a pact, held or not.
func HasPact(dir string) bool {
	_, err := os.Stat(datadir.Pact.Beside(dir))
	return err == nil
}

// readPact returns this member's pact. Having none is always safe, so it ignores a file that it does not understand.
func (l *Log) readPact(member uint64) (Pact, error) {
	data, err := os.ReadFile(l.pactPath())
	if errors.Is(err, fs.ErrNotExist) {
		return Pact{}, nil
	}
	if err != nil {
		return Pact{}, err
	}
	var f pactFile
	if json.Unmarshal(data, &f) != nil || f.Version != pactVersion || f.Member != member {
		l.logger.Info("removing a pact that this member cannot use", "file", l.pactPath())
		return Pact{}, l.removePact()
	}
	return f.Pact, nil
}

// writePact replaces the file. After an error or a crash the file is the old or the new one.
func (l *Log) writePact(member uint64, p Pact) error {
	data, err := json.Marshal(pactFile{pactVersion, member, p})
	if err != nil {
		return err
	}
	return pactError(datadir.WriteFile(l.pactPath(), data))
}

func (l *Log) removePact() error { return pactError(datadir.Remove(l.pactPath())) }

func pactError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fmt.Errorf("%w: write the pact: %w", drivers.ErrNoSpace, err)
	}
	return fmt.Errorf("write the pact: %w", err)
}
