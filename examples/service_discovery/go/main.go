// A gRPC server in Go that registers itself and calls every server it discovers, including the Python ones.
//
// go mod init greeter && go mod tidy && go run . GATEWAY ADDRESS
//
// GATEWAY is the address of a replikv etcd gateway, and ADDRESS is where this server listens.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
)

const service = "services/greeter" // ServiceRegistry's "greeter" service

func main() {
	gateway, address := os.Args[1], os.Args[2]
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{gateway}, DialTimeout: 5 * time.Second})
	check(err)
	defer etcd.Close()

	serve(address)
	lease, err := etcd.Grant(ctx, 3)
	check(err)
	defer etcd.Revoke(context.Background(), lease.ID)
	_, err = etcd.KeepAlive(ctx, lease.ID)
	check(err)
	manager, err := endpoints.NewManager(etcd, service)
	check(err)
	endpoint := endpoints.Endpoint{Addr: address}
	check(manager.AddEndpoint(ctx, service+"/"+address, endpoint, clientv3.WithLease(lease.ID)))

	builder, err := resolver.NewBuilder(etcd)
	check(err)
	connection, err := grpc.Dial("etcd:///"+service, grpc.WithResolvers(builder), grpc.WithInsecure(),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`))
	check(err)
	defer connection.Close()
	for range time.Tick(100 * time.Millisecond) {
		name, answer := []byte("Go"), []byte{}
		err := connection.Invoke(ctx, "/Greeter/Greet", &name, &answer, grpc.ForceCodec(plain{}), grpc.WaitForReady(true))
		if ctx.Err() != nil {
			return
		}
		check(err)
		fmt.Println(string(answer))
	}
}

// serve handles the Greeter/Greet method.
func serve(address string) {
	listener, err := net.Listen("tcp", address)
	check(err)
	greet := func(_ interface{}, stream grpc.ServerStream) error {
		name := []byte{}
		if err := stream.RecvMsg(&name); err != nil {
			return err
		}
		answer := []byte("hello " + string(name) + ", this is go")
		return stream.SendMsg(&answer)
	}
	server := grpc.NewServer(grpc.CustomCodec(plain{}), grpc.UnknownServiceHandler(greet))
	go server.Serve(listener)
}

// plain is a codec for messages that are raw bytes.
type plain struct{}

func (plain) Marshal(message interface{}) ([]byte, error) { return *message.(*[]byte), nil }
func (plain) Unmarshal(data []byte, message interface{}) error {
	*message.(*[]byte) = append([]byte{}, data...)
	return nil
}
func (plain) Name() string   { return "plain" }
func (plain) String() string { return "plain" }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
