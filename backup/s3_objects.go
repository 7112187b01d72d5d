package backup

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"
)

// PutObject stores data under a name, which may have slashes. It sends one request, with the checksum that Object Lock demands.
func (s *S3) PutObject(ctx context.Context, name string, data []byte) error {
	_, err := request(ctx, attempts{s: s, sent: len(data)}, func(ctx context.Context, c minio.Core) (minio.UploadInfo, error) {
		if err := checkName(name); err != nil {
			return minio.UploadInfo{}, err
		}
		return c.PutObject(ctx, s.o.Bucket, s.o.Prefix+name, bytes.NewReader(data), int64(len(data)), s.contentMD5(data), "", s.putOptions())
	})
	return objectError("write", s, name, err)
}

func (s *S3) contentMD5(data []byte) string {
	if s3utils.IsS3ExpressBucket(s.o.Bucket) { // see takesMD5
		return ""
	}
	sum := md5.Sum(data)
	return base64.StdEncoding.EncodeToString(sum[:])
}

// RemoveObject removes an object. It returns ErrLocked if a lock protects the object. A missing object is not an error.
// In a versioned bucket the data stay, as after Remove.
func (s *S3) RemoveObject(ctx context.Context, name string) error {
	_, err := request(ctx, attempts{s: s}, func(ctx context.Context, c minio.Core) (any, error) {
		if err := checkName(name); err != nil {
			return nil, err
		}
		return nil, s.remove(ctx, c.Client, name)
	})
	return objectError("remove", s, name, err)
}
