import java.util.HashSet;
import java.util.Locale;
import java.util.Set;
import org.apache.hadoop.ha.proto.HAServiceProtocolProtos;
import org.apache.hadoop.hdfs.protocol.proto.ClientDatanodeProtocolProtos;
import org.apache.hadoop.hdfs.protocol.proto.ClientNamenodeProtocolProtos;
import org.apache.hadoop.hdfs.protocol.proto.DataTransferProtos;
import org.apache.hadoop.ipc.protobuf.IpcConnectionContextProtos;
import org.apache.hadoop.ipc.protobuf.ProtobufRpcEngine2Protos;
import org.apache.hadoop.ipc.protobuf.RpcHeaderProtos;
import org.apache.hadoop.thirdparty.protobuf.Descriptors.Descriptor;
import org.apache.hadoop.thirdparty.protobuf.Descriptors.EnumDescriptor;
import org.apache.hadoop.thirdparty.protobuf.Descriptors.FieldDescriptor;
import org.apache.hadoop.thirdparty.protobuf.Descriptors.FileDescriptor;
import org.apache.hadoop.tools.proto.GetUserMappingsProtocolProtos;

/**
 * Prints Hadoop's protocol buffer declarations: a line with the name of each message or enumeration, and then one
 * with "NUMBER,LABEL,TYPE,NAME" for each of its fields or values.
 */
public final class Protocols {
  private static final Set<String> PRINTED = new HashSet<>();

  public static void main(String[] args) {
    print(ClientNamenodeProtocolProtos.getDescriptor());
    print(ClientDatanodeProtocolProtos.getDescriptor());
    print(DataTransferProtos.getDescriptor());
    print(GetUserMappingsProtocolProtos.getDescriptor());
    print(HAServiceProtocolProtos.getDescriptor());
    print(IpcConnectionContextProtos.getDescriptor());
    print(ProtobufRpcEngine2Protos.getDescriptor());
    print(RpcHeaderProtos.getDescriptor());
  }

  private static void print(FileDescriptor file) {
    if (PRINTED.add(file.getName())) {
      file.getDependencies().forEach(Protocols::print);
      file.getMessageTypes().forEach(Protocols::print);
      file.getEnumTypes().forEach(Protocols::print);
    }
  }

  private static void print(Descriptor message) {
    System.out.println(message.getFullName());
    for (FieldDescriptor field : message.getFields()) {
      String label = field.isRequired() ? "required"
          : field.isPacked() ? "packed"
          : field.isRepeated() ? "repeated"
          : "optional";
      String type = field.getType().name().toLowerCase(Locale.ROOT);
      System.out.println(field.getNumber() + "," + label + "," + type + "," + field.getName());
    }
    message.getNestedTypes().forEach(Protocols::print);
    message.getEnumTypes().forEach(Protocols::print);
  }

  private static void print(EnumDescriptor enumeration) {
    System.out.println(enumeration.getFullName());
    enumeration.getValues().forEach(value -> System.out.println(value.getNumber() + ",,," + value.getName()));
  }
}
