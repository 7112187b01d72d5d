package adminpb

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
)

// uploadChunk is far below gRPC's limit for a message.
const uploadChunk = 256 << 10

// Upload calls StoreData.Load with a whole file.
func Upload(ctx context.Context, conn grpc.ClientConnInterface, header *StoreLoadHeader, file io.Reader) (*StoreDataResponse, error) {
	// The host must not take a failed read for the end of the file. So only a complete stream is closed, and any other is canceled.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := NewStoreDataClient(conn).Load(ctx)
	if err != nil {
		return nil, err
	}
	for err = stream.Send(&StoreLoadRequest{Header: header}); err == nil; {
		data := make([]byte, uploadChunk)
		n, ended := file.Read(data)
		if n > 0 {
			err = stream.Send(&StoreLoadRequest{Data: data[:n]})
		}
		if err == nil {
			err = ended
		}
	}
	if !errors.Is(err, io.EOF) { // Send returns io.EOF if the host has refused
		return nil, err
	}
	return stream.CloseAndRecv()
}
