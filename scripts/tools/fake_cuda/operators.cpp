// The kernel that kernels.py registers for each CUDA operator. In Python it would take half of a job's time.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/util/ScopeExit.h>

#include <functional>
#include <map>

extern "C" void fake_cuda_count(int launches, int waits);  // in device.cpp

namespace {

using at::Tensor;
using c10::IValue;
using c10::OperatorHandle;
using c10::Stack;

// kernels.py has the same names, and describes them.
enum class Kind { PLAIN, CUBLAS, READ_RESULTS, READ_MASKS, READ_SIZE, FLOAT32_STATISTICS };

thread_local bool is_in_operator = false;

// --- arguments and results -------------------------------------------------------------------------------------------

bool is_tensor(const IValue &value) { return value.isTensor() && value.toTensor().defined(); }

// Replaces a tensor, or those of a list.
IValue map_tensors(const IValue &value, const std::function<Tensor(const Tensor &)> &function) {
    if (is_tensor(value)) return function(value.toTensor());
    if (!value.isList()) return value;
    c10::impl::GenericList mapped(value.toList().elementType());
    for (const IValue &item : value.toListRef()) mapped.push_back(map_tensors(item, function));
    return mapped;
}

std::vector<Tensor> tensors_of(c10::ArrayRef<IValue> values) {
    std::vector<Tensor> tensors;
    for (const IValue &value : values) {
        if (is_tensor(value)) tensors.push_back(value.toTensor());
        if (!value.isList()) continue;
        for (const Tensor &item : tensors_of(value.toListRef())) tensors.push_back(item);
    }
    return tensors;
}

c10::Device device_of(const Stack &arguments) {
    for (const Tensor &tensor : tensors_of(arguments)) {
        if (tensor.is_cuda()) return tensor.device();
    }
    for (const IValue &argument : arguments) {
        if (argument.isDevice()) return argument.toDevice();
    }
    return c10::kCUDA;
}

at::Generator generator_of(const Stack &arguments) {
    for (const IValue &argument : arguments) {
        if (argument.isGenerator()) return argument.toGenerator();
    }
    return at::globalContext().defaultGenerator(device_of(arguments));
}

// A CPU tensor on the same memory.
Tensor host_view(const Tensor &tensor) {
    if (tensor.numel() == 0) return tensor.new_empty(tensor.sizes(), tensor.options().device(c10::kCPU));
    c10::DataPtr start(tensor.storage().mutable_data(), c10::kCPU);
    c10::Storage memory(c10::Storage::use_byte_size_t{}, tensor.storage().nbytes(), std::move(start));
    auto view = at::detail::make_tensor<c10::TensorImpl>(std::move(memory), c10::DispatchKey::CPU, tensor.dtype());
    view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
    return view;
}

// Results that serve only backward may have other sizes on the CPU. They are left out.
void write_result(const IValue &target, const IValue &value) {
    if (target.isList()) {
        auto targets = target.toListRef(), values = value.toListRef();
        TORCH_CHECK(targets.size() == values.size());
        for (size_t index = 0; index < targets.size(); index++) write_result(targets[index], values[index]);
    } else if (is_tensor(target) && is_tensor(value)) {
        const Tensor &to = target.toTensor(), &from = value.toTensor();
        if (!to.is_same(from) && to.numel() == from.numel()) host_view(to).copy_(from.reshape(to.sizes()));
    }
}

Tensor on_device(const Tensor &value, c10::Device device) {
    if (value.is_cuda()) return value;
    Tensor result = value.new_empty(value.sizes(), value.options().device(device));
    write_result(result, value);
    return result;
}

// --- the kernel ------------------------------------------------------------------------------------------------------

class Kernel : public c10::OperatorKernel {
  public:
    Kernel(const OperatorHandle &op, Kind kind)
        : op(op), kind(kind), host_code(op.getComputedKernelForDispatchKey(c10::DispatchKey::CUDA)) {}

    void operator()(const OperatorHandle &, c10::DispatchKeySet keys, Stack *stack) {
        if (is_in_operator) return host_code.callBoxed(op, keys, stack);  // the outermost operator computes all values
        is_in_operator = true;
        auto leave = c10::make_scope_exit([] { is_in_operator = false; });
        at::AutoDispatchBelowADInplaceOrView without_autograd;
        Stack arguments = torch::jit::pop(*stack, op.schema().arguments().size());
        bool is_random = op.hasTag(at::Tag::nondeterministic_seeded);
        Stack results = is_random ? run_seeded(keys, arguments) : run(keys, arguments);
        stack->insert(stack->end(), results.begin(), results.end());
    }

  private:
    OperatorHandle op;
    Kind kind;
    c10::SafeKernelFunction host_code;

    // Lets the device's generator decide the values, and leaves the CPU's generator as it is.
    Stack run_seeded(c10::DispatchKeySet keys, const Stack &arguments) {
        at::Generator of_device = generator_of(arguments), of_host = at::detail::getDefaultCPUGenerator();
        Tensor state = of_host.get_state();
        auto restore = c10::make_scope_exit([&] { of_host.set_state(state); });
        std::string position = c10::str(of_device.current_seed(), " ", of_device.get_offset());
        of_host.set_current_seed(std::hash<std::string>{}(position));
        return run(keys, arguments);
    }

    Stack run(c10::DispatchKeySet keys, const Stack &arguments) {
        if (kind == Kind::CUBLAS || reads_results(arguments)) return run_without_host_code(arguments);
        Stack results = arguments;
        host_code.callBoxed(op, keys, &results);
        Stack values = compute(arguments);
        for (size_t index = 0; index < results.size(); index++) write_result(results[index], values.at(index));
        return results;
    }

    Stack run_without_host_code(const Stack &arguments) {
        c10::Device device = device_of(arguments);
        for (const Tensor &tensor : tensors_of(arguments)) {
            bool is_misplaced = tensor.device() != device && (tensor.is_cuda() || kind == Kind::CUBLAS);
            TORCH_CHECK(!is_misplaced, "Expected all tensors to be on the same device, in ", op.schema().name());
        }
        fake_cuda_count(1, kind != Kind::CUBLAS);
        Stack results = compute(arguments);
        for (IValue &result : results) {
            result = map_tensors(result, [&](const Tensor &value) { return on_device(value, device); });
        }
        return results;
    }

    bool reads_results(const Stack &arguments) {
        if (kind == Kind::READ_SIZE) return arguments[op.schema().argumentIndexWithName("output_size").value()].isNone();
        if (kind == Kind::READ_MASKS) {
            for (const Tensor &index : tensors_of(arguments[1].toListRef())) {
                if (index.scalar_type() == c10::kBool || index.scalar_type() == c10::kByte) return true;
            }
        }
        return kind == Kind::READ_RESULTS;
    }

    // Runs the CPU's kernel. Where it returns one of its arguments, returns the device's tensor in its place.
    Stack compute(const Stack &arguments) {
        std::map<c10::intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl>, Tensor> originals;  // by their views
        auto on_host = [&](const Tensor &tensor) {
            if (!tensor.is_cuda()) return tensor;
            Tensor view = host_view(tensor);
            if (kind == Kind::FLOAT32_STATISTICS) return view.to(c10::promoteTypes(view.scalar_type(), c10::kFloat));
            originals[view.getIntrusivePtr()] = tensor;
            return view;
        };
        auto original = [&](const Tensor &value) {
            auto found = originals.find(value.getIntrusivePtr());
            if (found == originals.end()) return value;
            Tensor tensor = found->second;
            if (tensor.sizes() != value.sizes()) write_result(tensor.resize_(value.sizes()), value);  // an empty `out`
            return tensor;
        };

        Stack stack;
        for (const IValue &argument : arguments) {
            if (argument.isDevice()) {
                stack.emplace_back(c10::Device(c10::kCPU));
            } else if (argument.isGenerator()) {
                stack.emplace_back();  // see `run_seeded`
            } else {
                stack.push_back(map_tensors(argument, on_host));
            }
        }
        op.callBoxed(stack);
        for (IValue &result : stack) result = map_tensors(result, original);
        return stack;
    }
};

struct IgnoreWarnings : c10::WarningHandler {
    void process(const c10::Warning &) override {}
};

// Never destroyed, because that would remove the kernels.
auto &registrations = *new std::vector<c10::RegistrationHandleRAII>;

}  // namespace

extern "C" void fake_cuda_override(const char *name, const char *overload, int kind) {
    IgnoreWarnings ignore;  // PyTorch warns of overriding a kernel
    c10::WarningUtils::WarningHandlerGuard guard(&ignore);
    auto &dispatcher = c10::Dispatcher::singleton();
    OperatorHandle op = dispatcher.findSchemaOrThrow(name, overload);
    auto kernel = c10::KernelFunction::makeFromBoxedFunctor(std::make_unique<Kernel>(op, static_cast<Kind>(kind)));
    registrations.push_back(
        dispatcher.registerImpl(op.operator_name(), c10::DispatchKey::CUDA, kernel, std::nullopt, nullptr, "fake CUDA"));
}
