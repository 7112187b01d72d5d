package kubeobject

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"io"
)

// With --storage-compression-config, Kubernetes 1.38 stores an object in a frame (k8s.io/apiserver/pkg/storage/value/compression):
//
//	"\x00k8s" | 0 | CRC32C | the object
//	"\x00k8s" | 1 | CRC32C | the object's length, as a varint | the object, in raw DEFLATE
//
// The checksum is left to the API server.
const (
	frameMagic    = "\x00k8s"
	storedMagic   = frameMagic + "\x00"
	deflatedMagic = frameMagic + "\x01"
	frameHeader   = len(storedMagic) + 4

	// maxInflated is the most that a length of three bytes can say. Kubernetes writes no longer one.
	maxInflated = 1<<21 - 1
	// Peek inflates an object of up to alwaysInflated bytes, or of up to maxRatio times its stored size.
	alwaysInflated, maxRatio = 32 << 10, 16
	// maxOverhead is more than DEFLATE adds to maxInflated bytes that it cannot compress.
	maxOverhead = 1 << 10
	// inflaterSize is about the memory that each inflation sets up.
	inflaterSize = 40 << 10
)

// frameBody returns the length of the object in a frame, and its stored bytes. It returns 0 and nil for an unknown or malformed frame.
func frameBody(frame []byte) (size uint64, body []byte) {
	body = frame[min(frameHeader, len(frame)):]
	if hasPrefix(frame, storedMagic) {
		return uint64(len(body)), body
	}
	if size, n := binary.Uvarint(body); n > 0 && hasPrefix(frame, deflatedMagic) {
		return size, body[n:]
	}
	return 0, nil
}

// unframe returns the object in a frame. It returns nil if it cannot, or if it would have to inflate more than limit bytes.
func unframe(frame []byte, limit uint64) []byte {
	size, body := frameBody(frame)
	if hasPrefix(frame, storedMagic) {
		return body
	}
	if size == 0 || size > limit {
		return nil
	}
	body = body[:min(len(body), int(size)+maxOverhead)] // empty blocks take time, and do not count toward the size
	object := make([]byte, size)
	if _, err := io.ReadFull(flate.NewReader(bytes.NewReader(body)), object); err != nil {
		return nil
	}
	return object
}
