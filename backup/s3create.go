package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/base/holdback"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file has the objects that are created only once. Their callers decide by whether an object exists, so only the bucket's own
// answer may say so.

// conflictTries limits the attempts of a creation that collides with another one.
const conflictTries = 6

var conflictBackoff = wait.Backoff{First: 20 * time.Millisecond, Max: 200 * time.Millisecond}

// CreateObject implements Target. It repeats no request whose outcome is unknown, so nothing is still on its way after a success.
// It returns errors.ErrUnsupported if the server refuses the condition. Some servers ignore it, so the caller must test the server.
func (s *S3) CreateObject(ctx context.Context, name string, data []byte) error {
	if err := checkName(name); err != nil {
		return objectError("create", s, name, err)
	}
	o := s.putOptions()
	o.SetMatchETagExcept("*")
	for try := 1; ; try++ {
		_, err := attempt(ctx, &attempts{s: s, sent: len(data)}, func(ctx context.Context, c minio.Core) (minio.UploadInfo, error) {
			once := holdback.Body(ctx, bytes.NewBuffer(data)) // minio repeats a request only if its body can seek
			return c.PutObject(ctx, s.o.Bucket, s.o.Prefix+name, once, int64(len(data)), s.contentMD5(data), "", o)
		})
		if minio.ToErrorResponse(err).StatusCode != http.StatusPreconditionFailed {
			s.forgetAfter(err)
		}
		switch refusal, _ := errors.AsType[minio.ErrorResponse](err); {
		case refusal.StatusCode == http.StatusConflict && try < conflictTries && wait.Sleep(ctx, conflictBackoff.Pause(try)):
			continue
		case refusal.StatusCode == http.StatusPreconditionFailed:
			err = fs.ErrExist
		case refusal.StatusCode == http.StatusNotImplemented, refusal.Code == minio.NotImplemented:
			err = fmt.Errorf("%w: the server refuses a conditional write: %w", errors.ErrUnsupported, err)
		default:
			err = hideMissingFile(cause(ctx, err))
		}
		return objectError("create", s, name, err)
	}
}

// ReadSmallObject implements Target. It sends one request, and believes only the bucket's own answer that the object is missing.
func (s *S3) ReadSmallObject(ctx context.Context, name string, limit int64) ([]byte, error) {
	data, err := request(ctx, attempts{s: s}, func(ctx context.Context, c minio.Core) ([]byte, error) {
		if err := checkName(name); err != nil {
			return nil, err
		}
		body, _, _, err := c.GetObject(ctx, s.o.Bucket, s.o.Prefix+name, minio.GetObjectOptions{})
		if err != nil {
			return nil, explainRead(err)
		}
		defer body.Close()
		data, err := io.ReadAll(io.LimitReader(body, limit+1))
		switch {
		case err != nil:
			return nil, fmt.Errorf("%w: %w", errCut, err)
		case int64(len(data)) > limit:
			return nil, fmt.Errorf("the object has more than %d bytes", limit)
		}
		return data, nil
	})
	return data, objectError("read", s, name, hideMissingFile(err))
}

func explainRead(err error) error {
	switch refusal := minio.ToErrorResponse(err); {
	case refusal.Code == minio.NoSuchKey && refusal.XMLName.Local == "": // minio gives this code to any 404, even a proxy's
		return errors.New("the response is 404 Not Found, but not from a bucket: check --backup-s3-endpoint")
	case refusal.Code == minio.NoSuchKey:
		return noSuchKey{}
	case refusal.Code == minio.AccessDenied:
		return fmt.Errorf("%w (allow s3:GetObject, and also s3:ListBucket: without it the bucket does not say that a key is missing)", err)
	}
	return err
}

// hideMissingFile keeps a missing file of credentials or authorities from looking like a missing object.
func hideMissingFile(err error) error {
	if errors.Is(err, fs.ErrNotExist) && !errors.Is(err, noSuchKey{}) {
		return errors.New(err.Error())
	}
	return err
}
