//go:build !linux

package resolve

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
)

// Only Linux has server info files, so these functions are never reached.

func ownerOf(fs.FileInfo) int { return -1 }

func (p *process) open(string, int) (*os.File, error) { return nil, errors.ErrUnsupported }

func (p *process) asUser(func() error) error { return errors.ErrUnsupported }

func checkWritable(string) error { return errors.ErrUnsupported }

func memoryFile(string, []byte) (*os.File, error) { return nil, errors.ErrUnsupported }

func (p *process) dialUnix(context.Context, string) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}
